/* Runs the script COMMAND with the bundled Python, and passes the environment on to it.
 * A shell script cannot do this: dash drops variables such as "a.b", and adds others.
 *
 * With an empty COMMAND, this program is a runtime's INTERPRETER, which is
 * sys.executable on a host without a usable glibc. The build defines the macros. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/auxv.h>
#include <sys/mman.h>
#include <unistd.h>

#define NAME (*COMMAND ? COMMAND : "python3")
#define ADDED_ARGUMENTS_MAX 9

static _Noreturn void fail(const char *path) {
    fprintf(stderr,
            "%s: cannot use %s: %s\n"
            "This command needs the whole pyconsul directory. "
            "Link to the command instead of copying it.\n",
            NAME, path, strerror(errno));
    exit(127);
}

static char *join(const char *directory, const char *name) {
    char *path;
    if (asprintf(&path, "%s/%s", directory, name) < 0) fail(name);
    return path;
}

static char *resolve(const char *path) {
    char *resolved = realpath(path, NULL);
    if (!resolved) fail(path);
    return resolved;
}

/* The script removes the prefix again. */
static void hide_from_python(const char *name) {
    const char *value = getenv(name);
    if (!value) return;
    char *hidden;
    if (asprintf(&hidden, "_PYCONSUL_%s", name) < 0) fail(name);
    if (setenv(hidden, value, 1) < 0 || unsetenv(name) < 0) fail(name);
}

/* The names are near the start of a library, so a match reads only a few pages. */
static bool has_symbol_version(const char *library, const char *version) {
    int file = open(library, O_RDONLY);
    if (file < 0) return false;
    size_t size = lseek(file, 0, SEEK_END);
    void *contents = mmap(NULL, size, PROT_READ, MAP_PRIVATE, file, 0);
    close(file);
    return contents != MAP_FAILED && memmem(contents, size, version, strlen(version) + 1);
}

static bool has_glibc(const char *directory) {
    /* Minimal images contain only the libraries that their own programs need. */
    for (const char **name = (const char *[]){LIBRARIES, NULL}; *name; name++)
        if (access(join(directory, *name), R_OK) < 0) return false;
    return has_symbol_version(join(directory, "libc.so.6"), OLDEST_GLIBC);
}

static bool host_has_glibc(void) {
    /* Alpine's compatibility packages and NixOS put other programs at this path. */
    if (!has_symbol_version(LOADER, "GLIBC_PRIVATE")) return false;
    return has_glibc("/lib/" MACHINE "-linux-gnu") || has_glibc("/lib64") ||
           has_glibc(dirname(resolve(LOADER)));
}

int main(int argc, char **argv) {
    char *self = realpath("/proc/self/exe", NULL);
    if (!self) self = resolve((const char *)getauxval(AT_EXECFN));
    /* With the link resolved, the process keeps its runtime during an upgrade. */
    char *runtime = resolve(join(dirname(self), *COMMAND ? "../runtimes/current" : ".."));

    char **arguments = calloc(argc + ADDED_ARGUMENTS_MAX + 1, sizeof *arguments);
    if (!arguments) fail(runtime);
    char **next = arguments;

    /* These links to python3 and to the loader name the process in ps and top. */
    char *program = join(join(runtime, "bin"), NAME);
    char *loader = join(join(runtime, "glibc"), NAME);
    /* During an upgrade, the runtime can be from a release that had no glibc. */
    if (!host_has_glibc() && access(loader, F_OK) == 0) {
        *next++ = program = loader;
        *next++ = "--inhibit-cache";
        *next++ = "--library-path"; /* This also overrides LD_LIBRARY_PATH. */
        *next++ = "$ORIGIN/../glibc:$ORIGIN/../lib";
        *next++ = "--argv0";
        *next++ = join(runtime, INTERPRETER);
        hide_from_python("LD_PRELOAD"); /* Its libraries need the host's C library. */
    }
    *next++ = join(runtime, "bin/python3");
    if (*COMMAND) {
        *next++ = "-IB"; /* Ignore the PYTHON* variables, and write no bytecode. */
        *next++ = join(runtime, "scripts/" COMMAND);
    }
    for (int i = 1; i < argc; i++) *next++ = argv[i];

    /* CPython locates its library with these variables, even in isolated mode. */
    hide_from_python("PYTHONEXECUTABLE");
    hide_from_python("__PYVENV_LAUNCHER__");

    /* A restart in place executes this path again, with its links unresolved. */
    if (!strcmp(COMMAND, "pyconsul") &&
        setenv("_PYCONSUL_LAUNCHER", (const char *)getauxval(AT_EXECFN), 1) < 0)
        fail(self);

    execv(program, arguments);
    fail(program);
}
