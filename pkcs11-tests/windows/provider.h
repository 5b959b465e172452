/* A key storage provider as Windows loads it, and checks of what it answers. MinGW has no header for the table. */
#include <windows.h>
#include <bcrypt.h>
#include <ncrypt.h>
#include <wincred.h>
#include <wincrypt.h>
#include <wchar.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

typedef ULONG_PTR H;
typedef SECURITY_STATUS S;
typedef S(WINAPI *Getter)(H, H, LPCWSTR, PBYTE, DWORD, DWORD *, DWORD);
typedef S(WINAPI *Cipher)(H, H, PBYTE, DWORD, VOID *, PBYTE, DWORD, DWORD *, DWORD);

static struct {
    USHORT major, minor;
    S(WINAPI *OpenProvider)(H *, LPCWSTR, DWORD);
    S(WINAPI *OpenKey)(H, H *, LPCWSTR, DWORD, DWORD);
    S(WINAPI *CreatePersistedKey)(H, H *, LPCWSTR, LPCWSTR, DWORD, DWORD);
    S(WINAPI *GetProviderProperty)(H, LPCWSTR, PBYTE, DWORD, DWORD *, DWORD);
    Getter GetKeyProperty;
    S(WINAPI *SetProviderProperty)(H, LPCWSTR, PBYTE, DWORD, DWORD);
    S(WINAPI *SetKeyProperty)(H, H, LPCWSTR, PBYTE, DWORD, DWORD);
    S(WINAPI *FinalizeKey)(H, H, DWORD);
    S(WINAPI *DeleteKey)(H, H, DWORD);
    S(WINAPI *FreeProvider)(H);
    S(WINAPI *FreeKey)(H, H);
    S(WINAPI *FreeBuffer)(PVOID);
    Cipher Encrypt, Decrypt;
    S(WINAPI *IsAlgSupported)(H, LPCWSTR, DWORD);
    S(WINAPI *EnumAlgorithms)(H, DWORD, DWORD *, NCryptAlgorithmName **, DWORD);
    S(WINAPI *EnumKeys)(H, LPCWSTR, NCryptKeyName **, PVOID *, DWORD);
    S(WINAPI *ImportKey)(H, H, LPCWSTR, void *, H *, PBYTE, DWORD, DWORD);
    S(WINAPI *ExportKey)(H, H, H, LPCWSTR, void *, PBYTE, DWORD, DWORD *, DWORD);
    S(WINAPI *SignHash)(H, H, VOID *, PBYTE, DWORD, PBYTE, DWORD, DWORD *, DWORD);
    S(WINAPI *VerifySignature)(H, H, VOID *, PBYTE, DWORD, PBYTE, DWORD, DWORD);
    S(WINAPI *PromptUser)(H, H, LPCWSTR, DWORD);
    S(WINAPI *NotifyChangeKey)(H, HANDLE *, DWORD);
    S(WINAPI *SecretAgreement)(H, H, H, H *, DWORD);
} *ksp;

#define SILENT 0x40
#define MACHINE 0x20
#define PERSIST_ONLY 0x40000000
#define INCORRECT_PASSWORD ((S)0x80090033)
#define DEVICE_NOT_READY ((S)0x80090030)
#define DEVICE_NOT_FOUND ((S)0x80090035)

static void expect(S got, S wanted, const char *call, int line) {
    if (got == wanted) return;
    printf("line %d: %s: %08lx, not %08lx\n", line, call, (unsigned long)got, (unsigned long)wanted);
    exit(1);
}
#define GIVES(wanted, call) expect(call, wanted, #call, __LINE__)
#define OK(call) GIVES(0, call)
#define TRUE_THAT(claim) expect(!(claim), 0, #claim, __LINE__)

static HMODULE load(void) {
    HMODULE dll = LoadLibraryW(L"strongroom-ksp.dll");
    TRUE_THAT(dll);
    NTSTATUS(WINAPI * interface_of)(LPCWSTR, void *, DWORD) = (void *)GetProcAddress(dll, "GetKeyStorageInterface");
    TRUE_THAT(interface_of && interface_of(NULL, NULL, 0) != 0);
    OK(interface_of(L"Strongroom Key Storage Provider", &ksp, 0));
    TRUE_THAT(ksp->major == 1);
    return dll;
}

static void save(const char *name, const void *bytes, DWORD length) {
    FILE *file = fopen(name, "wb");
    TRUE_THAT(file && fwrite(bytes, 1, length, file) == length && fclose(file) == 0);
}

static DWORD fetch(const char *name, BYTE *bytes, DWORD room) {
    FILE *file = fopen(name, "rb");
    TRUE_THAT(file);
    DWORD length = fread(bytes, 1, room, file);
    fclose(file);
    return length;
}
