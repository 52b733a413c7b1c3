/* SoftHSM2 with faults on order.
 *
 * FAULTS names a folder. A file there with the name of a function, such as C_Encrypt, orders a fault:
 *
 *     hang          the function tells its process's id through the pipe `hit`, and never returns
 *     crash         the process aborts
 *     slow          the function takes 20 ms longer
 *     garble        C_Decrypt succeeds with a wrong second block, or a wrong only block
 *     <number>      the function answers this code
 *
 * `ignored` with the number of an attribute orders that C_UnwrapKey leaves it out. `gcm` orders a fault of
 * C_EncryptInit with AES-GCM only. As with NetHSM's module, `slot` lists another slot first, for which C_GetTokenInfo
 * answers its code, and `session` makes C_EncryptInit answer its code in any session but the one of the login. With
 * `locked`, a slot has no token according to C_GetSlotInfo, and C_Login answers its code.
 *
 * The first call takes the order, unless it ends with `always`. Calls are counted in `<function>.calls`, a byte each.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define GARBLE (~0UL)
#define BAD_SLOT 0x7777UL

typedef unsigned long word;
typedef word (*function)(word, word, word, word, word, word, word, word);

static struct {
    unsigned char version[2];
    function functions[68];
} list, *module;

static void path_of(char *path, const char *name, const char *ending) {
    snprintf(path, 4096, "%s/%s%s", getenv("FAULTS"), name, ending);
}

static word fault(const char *name) {
    char path[4096], order[64] = "";
    path_of(path, name, ".calls");
    int calls = open(path, O_WRONLY | O_CREAT | O_APPEND, 0600);
    if (write(calls, ".", 1) != 1) abort();
    close(calls);
    path_of(path, name, "");
    FILE *file = fopen(path, "r");
    if (!file) return 0;
    if (!fgets(order, sizeof order, file)) abort();
    fclose(file);
    if (!strstr(order, "always")) unlink(path);
    if (!strncmp(order, "crash", 5)) abort();
    if (!strncmp(order, "slow", 4)) return usleep(20000);
    if (!strncmp(order, "garble", 6)) return GARBLE;
    if (strncmp(order, "hang", 4)) return strtoul(order, nullptr, 0);
    path_of(path, "hit", "");
    int hit = open(path, O_WRONLY);
    dprintf(hit, "%d", getpid());
    close(hit);
    for (;;) pause();
}

/* No function here has more than eight arguments, all as long as a word. */
#define FAULTY(name) \
    static word name(word a, word b, word c, word d, word e, word f, word g, word h) { \
        word code = fault(#name); \
        return code ? code : module->functions[INDEX_##name](a, b, c, d, e, f, g, h); \
    }

static word logged_in;

static word C_GetSlotList(word present, word slots, word count, word d, word e, word f, word g, word h) {
    word code = module->functions[INDEX_C_GetSlotList](present, slots, count, d, e, f, g, h);
    if (code || !slots || !fault("slot")) return code;
    ((word *)slots)[(*(word *)count)++] = *(word *)slots;
    *(word *)slots = BAD_SLOT;
    return 0;
}

static word C_GetTokenInfo(word slot, word info, word c, word d, word e, word f, word g, word h) {
    return slot == BAD_SLOT ? fault("slot") : module->functions[INDEX_C_GetTokenInfo](slot, info, c, d, e, f, g, h);
}

static word C_GetSlotInfo(word slot, word info, word c, word d, word e, word f, word g, word h) {
    word code = module->functions[INDEX_C_GetSlotInfo](slot, info, c, d, e, f, g, h);
    if (!code && fault("locked")) ((word *)info)[12] &= ~1UL; /* The flags follow 96 bytes of names. */
    return code;
}

static word C_Login(word session, word user, word pin, word length, word e, word f, word g, word h) {
    word code = fault("C_Login");
    if (!code) code = fault("locked");
    logged_in = session;
    return code ? code : module->functions[INDEX_C_Login](session, user, pin, length, e, f, g, h);
}

FAULTY(C_CloseAllSessions)
FAULTY(C_GenerateKey)
FAULTY(C_Encrypt)

static word C_Decrypt(word session, word input, word length, word output, word output_length, word f, word g, word h) {
    word order = fault("C_Decrypt");
    if (order && order != GARBLE) return order;
    word code = module->functions[INDEX_C_Decrypt](session, input, length, output, output_length, f, g, h);
    if (order && output) ((char *)output)[length > 16 ? 16 : 0] ^= 1;
    return code;
}

static word C_EncryptInit(word session, word mechanism, word key, word d, word e, word f, word g, word h) {
    word code = *(word *)mechanism == 0x1087 ? fault("gcm") : 0;
    if (!code && session != logged_in) code = fault("session");
    if (code) return code;
    return module->functions[INDEX_C_EncryptInit](session, mechanism, key, d, e, f, g, h);
}

static word C_UnwrapKey(word session, word mechanism, word under, word wrapped, word length, word template, word count,
                        word key) {
    struct { word type, value, length; } *given = (void *)template, kept[64];
    word code = fault("C_UnwrapKey"), ignored = fault("ignored"), left = 0;
    if (code) return code;
    for (word at = 0; at < count; at++)
        if (!ignored || given[at].type != ignored) memcpy(&kept[left++], &given[at], sizeof kept[0]);
    return module->functions[INDEX_C_UnwrapKey](session, mechanism, under, wrapped, length, (word)kept, left, key);
}

word C_GetFunctionList(void **answer) {
    void *library = dlopen(getenv("MODULE"), RTLD_NOW);
    word (*get)(void **) = library ? (word (*)(void **))dlsym(library, "C_GetFunctionList") : nullptr;
    if (!get || get((void **)&module)) return 5;
    list = *module;
    list.functions[INDEX_C_GetSlotList] = C_GetSlotList;
    list.functions[INDEX_C_GetTokenInfo] = C_GetTokenInfo;
    list.functions[INDEX_C_GetSlotInfo] = C_GetSlotInfo;
    list.functions[INDEX_C_Login] = C_Login;
    list.functions[INDEX_C_CloseAllSessions] = C_CloseAllSessions;
    list.functions[INDEX_C_GenerateKey] = C_GenerateKey;
    list.functions[INDEX_C_UnwrapKey] = C_UnwrapKey;
    list.functions[INDEX_C_EncryptInit] = C_EncryptInit;
    list.functions[INDEX_C_Encrypt] = C_Encrypt;
    list.functions[INDEX_C_Decrypt] = C_Decrypt;
    *answer = &list;
    return 0;
}
