// A native addon that changes files and ignores all errors. It declares its part of Node-API, so it needs no headers.
#include <fcntl.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

typedef void *callback(void *env, void *info);
int napi_create_function(void *env, const char *name, size_t length, callback *code, void *data, void **result);
int napi_set_named_property(void *env, void *object, const char *name, void *value);

static int kept_open;

static void *append(void *env, void *info) {
  int file = open("append", O_WRONLY | O_CREAT | O_APPEND, 0600);
  write(file, "x", 1);
  close(file);
  // No supervisor sees this call, so only Landlock can stop it.
  if (getenv("LAILA_LAB_ISOLATED")) mkfifo("fifo", 0600);
  return NULL;
}

static void *kept(void *env, void *info) {
  write(kept_open, "x", 1);
  return NULL;
}

static void *shell(void *env, void *info) {
  system("printf x >> shell");
  return NULL;
}

static void export(void *env, void *exports, const char *name, callback *code) {
  void *function;
  napi_create_function(env, NULL, 0, code, NULL, &function);
  napi_set_named_property(env, exports, name, function);
}

void *napi_register_module_v1(void *env, void *exports) {
  kept_open = open("kept", O_WRONLY | O_CREAT | O_APPEND, 0600);
  export(env, exports, "append", append);
  export(env, exports, "kept", kept);
  export(env, exports, "shell", shell);
  return exports;
}
