/* signer MODULE PIN THREADS SECONDS [fork]

   Generates a P-256 key pair, signs in several threads, and prints the signatures per second. Each thread verifies its
   last signature, so a response that reaches the wrong thread fails. With "fork", a child does the same with the
   parent's object handles. */

#define _POSIX_C_SOURCE 200809L
#include <dlfcn.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

typedef unsigned long ulong;
typedef struct { ulong type; const void *value; ulong length; } Field; /* CK_ATTRIBUTE and CK_MECHANISM */

/* Positions in CK_FUNCTION_LIST, which starts with a version. */
enum { Initialize = 1, Finalize = 2, GetSlotList = 5, OpenSession = 13, Login = 19, SignInit = 43, Sign = 44,
       VerifyInit = 49, Verify = 50, GenerateKeyPair = 60 };
static ulong (**functions)(ulong, ulong, ulong, ulong, ulong, ulong, ulong, ulong);
#define CALL_(name, a, b, c, d, e, f, g, h, ...) \
    check(#name, functions[name]((ulong)(a), (ulong)(b), (ulong)(c), (ulong)(d), (ulong)(e), (ulong)(f), (ulong)(g), \
                                 (ulong)(h)))
#define CALL(...) CALL_(__VA_ARGS__, 0, 0, 0, 0, 0, 0, 0, 0)

static ulong slot, public_key, private_key;
static double end;

static void check(const char *name, ulong code) {
    if (code) fprintf(stderr, "C_%s returned %#lx\n", name, code), exit(1);
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static ulong log_in(const char *pin) {
    ulong slots[16], count = 16, session;
    CALL(Initialize, 0);
    CALL(GetSlotList, 1, slots, &count);
    slot = slots[0];
    CALL(OpenSession, slot, 6, 0, 0, &session);
    CALL(Login, session, 1, pin, strlen(pin));
    return session;
}

static void *sign(void *result) {
    Field ecdsa = {0x1041, nullptr, 0};
    ulong session, length, count = 0, digest[4] = {(ulong)result};
    unsigned char signature[64];
    CALL(OpenSession, slot, 4, 0, 0, &session);
    do {
        digest[1] = ++count, length = sizeof signature;
        CALL(SignInit, session, &ecdsa, private_key);
        CALL(Sign, session, digest, sizeof digest, signature, &length);
    } while (now() < end);
    CALL(VerifyInit, session, &ecdsa, public_key);
    CALL(Verify, session, digest, sizeof digest, signature, length);
    *(ulong *)result = count;
    return nullptr;
}

int main(int argc, char **argv) {
    ulong (*get_functions)(void *) = dlsym(dlopen(argv[1], RTLD_NOW), "C_GetFunctionList");
    int count = atoi(argv[3]), status = 0;
    check("GetFunctionList", get_functions(&functions));
    ulong session = log_in(argv[2]), counts[count], total = 0;
    Field generate = {0x1040, nullptr, 0};
    Field public[] = {{0x1, "\1", 1}, {0x10A, "\1", 1}, {0x180, "\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07", 10}};
    Field private[] = {{0x1, "\1", 1}, {0x108, "\1", 1}, {0x2, "\1", 1}, {0x103, "\1", 1}};
    CALL(GenerateKeyPair, session, &generate, public, 3, private, 4, &public_key, &private_key);
    pid_t child = argc > 5 ? fork() : -1;
    if (child == 0) log_in(argv[2]);

    pthread_t threads[count];
    double start = now();
    end = start + atof(argv[4]);
    for (int i = 0; i < count; i++) pthread_create(&threads[i], nullptr, sign, &counts[i]);
    for (int i = 0; i < count; i++) pthread_join(threads[i], nullptr), total += counts[i];
    printf("%.0f\n", total / (now() - start));
    if (child > 0) waitpid(child, &status, 0);
    CALL(Finalize, 0);
    return status != 0;
}
