/* NSS's softoken, with the parameters from NSS_PARAMETERS. It takes them only in a reserved argument of C_Initialize. */
#include <dlfcn.h>
#include <stdlib.h>
#include <string.h>

typedef unsigned long (*function)(void *);
enum { INITIALIZE = 1, OS_LOCKING_OK = 2, GENERAL_ERROR = 5 };
static function list[69], *softoken;

static unsigned long initialize(void *ignored) {
    void *arguments[7] = {[4] = (void *)OS_LOCKING_OK, [5] = getenv("NSS_PARAMETERS")};
    return softoken[INITIALIZE](arguments);
}

unsigned long C_GetFunctionList(function **answer) {
    void *library = dlopen("libsoftokn3.so", RTLD_NOW);
    if (!library || ((function)dlsym(library, "C_GetFunctionList"))(&softoken)) return GENERAL_ERROR;
    memcpy(list, softoken, sizeof list);
    list[INITIALIZE] = initialize;
    *answer = list;
    return 0;
}
