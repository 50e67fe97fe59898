/* With `clustering = yes`, two functions of Samba insist on root, because only root may talk to ctdbd. The
 * clusterd of a test belongs to the same user as Samba. All other callers get the true id. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <link.h>
#include <sys/syscall.h>
#include <unistd.h>

static struct {
    const char *name;
    char *start;
    char *end;
} callers[2] = {{"regdb_init"}, {"cmdline_messaging_context"}};

__attribute__((constructor)) static void find_callers(void) {
    for (int i = 0; i < 2; i++) {
        Dl_info info;
        ElfW(Sym) *symbol;
        char *start = dlsym(RTLD_DEFAULT, callers[i].name);
        if (start && dladdr1(start, &info, (void **)&symbol, RTLD_DL_SYMENT) && symbol) {
            callers[i].start = start;
            callers[i].end = start + symbol->st_size;
        }
    }
}

uid_t geteuid(void) {
    char *from = __builtin_return_address(0);
    for (int i = 0; i < 2; i++) {
        if (callers[i].start <= from && from < callers[i].end) return 0;
    }
    return syscall(SYS_geteuid);
}
