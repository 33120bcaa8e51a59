/* The start of a single-file program. single_file.py appends Python and the modules.
 *
 * It loads libpython into its own process instead of executing another program, which
 * would lose the capabilities from setcap and the process's name. The process can thus
 * be more privileged than its caller, so nothing outside this file may supply code. */
#include <Python.h>
#include <marshal.h>

#include <dlfcn.h>
#include <fcntl.h>
#include <signal.h>
#include <sys/auxv.h>
#include <sys/mman.h>
#include <sys/sendfile.h>

/* This path stays valid when an upgrade renames another file over the program. */
#define SELF "/proc/self/exe"
#define FOOTER_FORMAT "pyconsul %lld %lld %lld %lld"
#define FOOTER_BYTES 64
#ifndef MFD_NOEXEC_SEAL
#define MFD_NOEXEC_SEAL 8U
#endif
/* The build cannot link to libpython, so this macro looks up each of its functions. */
#define PY(function) ((typeof(&function))dlsym(python, #function))

static int self;
static void *python;

static _Noreturn void fail(const char *action, const char *reason, const char *advice) {
    fprintf(stderr, "%s: cannot %s: %s. %s\n", program_invocation_short_name, action,
            reason, advice);
    exit(127);
}

static _Noreturn void fail_as_damaged(void) {
    fail("start", "the program's file is truncated or stripped", "Install it again.");
}

static _Noreturn void fail_to_load(const char *reason) {
    fail("load its libraries from memory", reason,
         "Allow memfd_create and executable mappings of its files, "
         "or install pyconsul's archive or package instead.");
}

/* If the caller has closed a standard stream, a new descriptor would take its place. */
static int above_standard_streams(int file) {
    if (file < 0 || file > STDERR_FILENO) return file;
    int moved = fcntl(file, F_DUPFD_CLOEXEC, STDERR_FILENO + 1);
    close(file);
    return moved;
}

/* Returns the path of a copy in memory, or NULL. The descriptor is never closed, because
 * the dynamic loader identifies a library by its path. */
static char *copy_to_memory(const char *name, off_t offset, off_t size) {
    /* The seal forbids only execve. vm.memfd_noexec can require it since Linux 6.3. */
    int file = memfd_create(name, MFD_CLOEXEC | MFD_NOEXEC_SEAL);
    if (file < 0 && errno == EINVAL) file = memfd_create(name, MFD_CLOEXEC);
    if ((file = above_standard_streams(file)) < 0) return NULL;
    for (off_t end = offset + size; offset < end;) {
        ssize_t count = sendfile(file, self, &offset, end - offset);
        if (count == 0) fail_as_damaged();
        if (count < 0 && errno != EINTR) {
            close(file);
            return NULL;
        }
    }
    static char path[32];
    snprintf(path, sizeof path, "/proc/self/fd/%d", file);
    return path;
}

static PyObject *py_copy_to_memory(PyObject *unused, PyObject *arguments) {
    const char *name;
    long long offset, size;
    if (!PY(PyArg_ParseTuple)(arguments, "sLL", &name, &offset, &size)) return NULL;
    const char *path = copy_to_memory(name, offset, size);
    if (!path) return PY(PyErr_SetFromErrno)(*PY(PyExc_OSError));
    return PY(PyUnicode_FromString)(path);
}

static PyObject *py_load_library(PyObject *unused, PyObject *path) {
    if (dlopen(PY(PyUnicode_AsUTF8)(path), RTLD_NOW)) return PY(Py_BuildValue)("");
    return PY(PyErr_Format)(*PY(PyExc_ImportError), "%s", dlerror());
}

static PyMethodDef functions[] = {
    {"copy_to_memory", py_copy_to_memory, METH_VARARGS},
    {"load_library", py_load_library, METH_O},
    {NULL},
};

static void check(PyStatus status) {
    if (PY(PyStatus_Exception)(status)) PY(Py_ExitStatusException)(status);
}

static void initialize_core(PyConfig *config, int argc, char **argv) {
    PyPreConfig preconfig;
    PY(PyPreConfig_InitPythonConfig)(&preconfig);
    preconfig.isolated = 1;
    preconfig.parse_argv = 0;
    preconfig.coerce_c_locale = 0; /* Children would inherit its LC_CTYPE. */
    check(PY(Py_PreInitialize)(&preconfig));

    PY(PyConfig_InitPythonConfig)(config);
    config->isolated = 1;
    config->parse_argv = 0;
    config->site_import = 0;
    config->module_search_paths_set = 1;
    config->_init_main = 0; /* The rest of the initialization needs the importer. */
    check(PY(PyConfig_SetBytesArgv)(config, argc, argv));
    /* With a home, CPython reads no ._pth file. */
    check(PY(PyConfig_SetBytesString)(config, &config->home, SELF));
    check(PY(PyConfig_SetBytesString)(config, &config->executable, SELF));
    check(PY(PyConfig_SetBytesString)(config, &config->run_command,
                                      "import " PACKAGE ".main as m; m.run()"));
    check(PY(Py_InitializeFromConfig)(config));
}

static void install_importer(off_t offset, off_t size) {
    char *data = malloc(size);
    if (!data || pread(self, data, size, offset) != size) fail_as_damaged();
    PyObject *code = PY(PyMarshal_ReadObjectFromString)(data, size);
    free(data);
    if (!code) fail_as_damaged();
    PyObject *module = PY(PyImport_AddModule)(PACKAGE ".importer");
    PY(PyModule_AddFunctions)(module, functions);
    PyObject *globals = PY(PyModule_GetDict)(module);
    PY(PyDict_SetItemString)(globals, "__builtins__", PY(PyEval_GetBuiltins)());
    if (!PY(PyEval_EvalCode)(code, globals, globals) ||
        !PY(PyObject_CallMethod)(module, "install", "iL", self, (long long)offset + size)) {
        PY(PyErr_Print)();
        fail_as_damaged();
    }
}

static void initialize_rest(PyConfig *config) {
    /* CPython would read a pyvenv.cfg next to the program in one of these variables.
     * The importer has already loaded posix, so os.environ keeps them. */
    const char *names[] = {"PYTHONEXECUTABLE", "__PYVENV_LAUNCHER__"};
    const char *values[] = {getenv(names[0]), getenv(names[1])};
    for (int i = 0; i < 2; i++) unsetenv(names[i]);
    config->_init_main = 1; /* A second call keeps the core, and completes the rest. */
    check(PY(Py_InitializeFromConfig)(config));
    for (int i = 0; i < 2; i++)
        if (values[i]) setenv(names[i], values[i], 1);
}

int main(int argc, char **argv) {
    /* This variable names a module to import. glibc removes its own such variables. */
    if (getauxval(AT_SECURE)) unsetenv("_PYTHON_SYSCONFIGDATA_NAME");

    if ((self = above_standard_streams(open(SELF, O_RDONLY | O_CLOEXEC))) < 0)
        fail("read " SELF, strerror(errno), "Mount /proc, and make the program readable.");
    char footer[FOOTER_BYTES + 1] = "";
    long long library, library_size, importer, importer_size;
    if (pread(self, footer, FOOTER_BYTES, lseek(self, -FOOTER_BYTES, SEEK_END)) < 0 ||
        sscanf(footer, FOOTER_FORMAT, &library, &library_size, &importer,
               &importer_size) != 4)
        fail_as_damaged();

    signal(SIGXFSZ, SIG_IGN); /* As in Python, a file size limit becomes an error. */
    const char *path = copy_to_memory("libpython", library, library_size);
    if (!path) fail_to_load(strerror(errno));
    if (!(python = dlopen(path, RTLD_NOW | RTLD_GLOBAL))) fail_to_load(dlerror());

    PyConfig config;
    initialize_core(&config, argc, argv);
    install_importer(importer, importer_size);
    initialize_rest(&config);
    return PY(Py_RunMain)();
}
