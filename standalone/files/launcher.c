/* Runs the script COMMAND with the bundled Python, and passes the environment on to it.
 * A shell script cannot do this: dash drops variables such as "a.b", and adds others. */
#define _GNU_SOURCE
#include <errno.h>
#include <libgen.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/auxv.h>
#include <unistd.h>

/* The default version of this symbol would require glibc 2.34. */
__asm__(".symver old_start_main, __libc_start_main@GLIBC_2.2.5\n"
        ".globl __wrap___libc_start_main\n"
        "__wrap___libc_start_main: jmp old_start_main@PLT");

static _Noreturn void fail(const char *path) {
    fprintf(stderr,
            COMMAND ": cannot use %s: %s\n"
            "This command needs the whole pyconsul directory. "
            "Link to the command instead of copying it.\n",
            path, strerror(errno));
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

/* CPython locates its library with some variables, even in isolated mode.
 * The script removes the prefix again. */
static void hide_from_python(const char *name) {
    const char *value = getenv(name);
    if (!value) return;
    char *hidden;
    if (asprintf(&hidden, "_PYCONSUL_%s", name) < 0) fail(name);
    if (setenv(hidden, value, 1) < 0 || unsetenv(name) < 0) fail(name);
}

int main(int argc, char **argv) {
    char *self = realpath("/proc/self/exe", NULL);
    if (!self) self = resolve((const char *)getauxval(AT_EXECFN));
    /* With the link resolved, the process keeps its runtime during an upgrade. */
    char *runtime = resolve(join(dirname(self), "../runtimes/current"));

    char **arguments = calloc(argc + 4, sizeof *arguments);
    if (!arguments) fail(runtime);
    arguments[0] = join(runtime, "bin/python3");
    arguments[1] = "-IB"; /* Ignore the PYTHON* variables, and write no bytecode. */
    arguments[2] = join(runtime, "scripts/" COMMAND);
    for (int i = 1; i < argc; i++) arguments[i + 2] = argv[i];

    hide_from_python("PYTHONEXECUTABLE");
    hide_from_python("__PYVENV_LAUNCHER__");

    /* This link to python3 gives the process the command's name in ps and top. */
    char *program = join(runtime, "bin/" COMMAND);
    execv(program, arguments);
    fail(program);
}
