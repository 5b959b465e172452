/* Calls the key storage provider as programs of Windows do, in their order: replay.exe SCENE.
 * Wine's ncrypt loads no provider, so this takes its place. Signatures go to files, for OpenSSL to verify. The digests of the
 * file `document` are in document.sha1 and so on. */
#include "provider.h"

static H provider;
static BYTE digest[64], result[1024];
static DWORD digest_length, length;

static H open_key(LPCWSTR name, DWORD spec, DWORD flags) {
    H key = 0;
    OK(ksp->OpenKey(provider, &key, name, spec, flags));
    return key;
}

/* A property, first its length and then its value. */
static BYTE *property(H key, LPCWSTR name) {
    static BYTE value[1100];
    DWORD needed = 0, got = 0;
    OK(ksp->GetKeyProperty(provider, key, name, NULL, 0, &needed, 0));
    OK(ksp->GetKeyProperty(provider, key, name, value, needed, &got, SILENT));
    TRUE_THAT(got == needed);
    return value;
}
#define TEXT_IS(key, name, text) TRUE_THAT(wcscmp((WCHAR *)property(key, name), text) == 0)
#define NUMBER_IS(key, name, number) TRUE_THAT(*(DWORD *)property(key, name) == (number))

static S set_number(H key, LPCWSTR name, DWORD number) {
    return ksp->SetKeyProperty(provider, key, name, (PBYTE)&number, sizeof number, NCRYPT_PERSIST_FLAG);
}

static void hash(const char *name) {
    char file[32];
    sprintf(file, "document.%s", name);
    digest_length = fetch(file, digest, sizeof digest);
}

static S try_to_sign(H key) {
    return ksp->SignHash(provider, key, NULL, digest, digest_length, result, sizeof result, &length, SILENT);
}

/* In two calls. The signature is verified, and so is that an altered one is none. */
static void sign(H key, void *padding, DWORD flags, const char *file) {
    DWORD needed = 0;
    OK(ksp->SignHash(provider, key, padding, digest, digest_length, NULL, 0, &needed, flags));
    OK(ksp->SignHash(provider, key, padding, digest, digest_length, result, needed, &length, flags));
    TRUE_THAT(length == needed);
    save(file, result, length);
    result[length / 2] ^= 1;
    GIVES(NTE_BAD_SIGNATURE, ksp->VerifySignature(provider, key, padding, digest, digest_length, result, length, flags));
    result[length / 2] ^= 1;
    OK(ksp->VerifySignature(provider, key, padding, digest, digest_length, result, length, flags));
}

/* Windows' own library reads the exported key, and verifies the last signature with it. */
static void export_verifies(H key, LPCWSTR algorithm, LPCWSTR kind, void *padding, DWORD flags) {
    BYTE blob[1100];
    DWORD size = 0;
    BCRYPT_ALG_HANDLE library;
    BCRYPT_KEY_HANDLE public;
    OK(ksp->ExportKey(provider, key, 0, kind, NULL, NULL, 0, &size, 0));
    OK(ksp->ExportKey(provider, key, 0, kind, NULL, blob, size, &size, 0));
    OK(BCryptOpenAlgorithmProvider(&library, algorithm, NULL, 0));
    OK(BCryptImportKeyPair(library, NULL, kind, &public, blob, size, 0));
    OK(BCryptVerifySignature(public, padding, digest, digest_length, result, length, flags));
}

static BCRYPT_PKCS1_PADDING_INFO with_sha256 = {BCRYPT_SHA256_ALGORITHM};

static void signtool(void) {
    BCRYPT_PSS_PADDING_INFO pss = {BCRYPT_SHA384_ALGORITHM, 48};
    H key = open_key(L"rsa", AT_SIGNATURE, SILENT);
    TEXT_IS(key, L"Algorithm Group", L"RSA");
    hash("sha256");
    sign(key, &with_sha256, BCRYPT_PAD_PKCS1, "rsa.sha256.sig");
    export_verifies(key, BCRYPT_RSA_ALGORITHM, BCRYPT_RSAPUBLIC_BLOB, &with_sha256, BCRYPT_PAD_PKCS1);
    hash("sha512");
    sign(key, NULL, BCRYPT_PAD_PKCS1, "rsa.sha512.sig");
    hash("sha384");
    sign(key, &pss, BCRYPT_PAD_PSS | SILENT, "rsa.sha384.pss");
    OK(ksp->ExportKey(provider, key, 0, L"CAPIPUBLICBLOB", NULL, result, sizeof result, &length, 0));
    save("rsa.msblob", result, length);
    OK(ksp->FreeKey(provider, key));
}

static void dotnet(void) {
    H key = open_key(L"p256", 0, SILENT);
    HWND window = NULL;
    TRUE_THAT(ksp->GetKeyProperty(provider, key, L"CLR IsEphemeral", result, 1, &length, 0x40000000) != 0);
    TEXT_IS(key, L"Algorithm Name", L"ECDSA_P256");
    TEXT_IS(key, L"Algorithm Group", L"ECDSA");
    TEXT_IS(key, L"Name", L"p256");
    TRUE_THAT(wcslen((WCHAR *)property(key, L"Unique Name")) == 36);
    NUMBER_IS(key, L"Export Policy", 0);
    NUMBER_IS(key, L"Key Type", 0);
    NUMBER_IS(key, L"PublicKeyLength", 256);
    NUMBER_IS(key, L"Length", 256);
    NUMBER_IS(key, L"Key Usage", NCRYPT_ALLOW_SIGNING_FLAG);
    GIVES(NTE_NOT_FOUND, ksp->GetKeyProperty(provider, key, L"UI Policy", NULL, 0, &length, 0));
    GIVES(NTE_NOT_FOUND, ksp->GetKeyProperty(provider, key, L"Use Context", NULL, 0, &length, 0));
    OK(ksp->GetProviderProperty(provider, L"Name", result, sizeof result, &length, 0));
    TRUE_THAT(wcscmp((WCHAR *)result, L"Strongroom Key Storage Provider") == 0);
    OK(ksp->SetKeyProperty(provider, key, L"HWND Handle", (PBYTE)&window, sizeof window, 0));
    hash("sha256");
    sign(key, NULL, 0, "p256.sha256.raw");
    export_verifies(key, BCRYPT_ECDSA_P256_ALGORITHM, BCRYPT_ECCPUBLIC_BLOB, NULL, 0);
    /* The finaliser frees the key after its provider. */
    OK(ksp->FreeProvider(provider));
    OK(try_to_sign(key));
    OK(ksp->FreeKey(provider, key));
}

static void java(void) {
    BCRYPT_PKCS1_PADDING_INFO unnamed = {NULL}, sha1 = {BCRYPT_SHA1_ALGORITHM};
    BCRYPT_PSS_PADDING_INFO pss = {BCRYPT_SHA256_ALGORITHM, 32};
    H key = open_key(L"rsa", 0, 0);
    TEXT_IS(key, L"Algorithm Name", L"RSA");
    hash("sha1");
    sign(key, &sha1, BCRYPT_PAD_PKCS1, "rsa.sha1.sig");
    hash("sha256");
    sign(key, &unnamed, BCRYPT_PAD_PKCS1, "rsa.bare");
    sign(key, &pss, BCRYPT_PAD_PSS, "rsa.sha256.pss");
    OK(ksp->FreeKey(provider, key));
    key = open_key(L"p521", 0, 0);
    hash("sha512");
    sign(key, NULL, 0, "p521.sha512.raw");
    OK(ksp->FreeKey(provider, key));
}

static int count_keys(LPCWSTR name) {
    NCryptKeyName *one;
    PVOID state = NULL;
    int count = 0;
    S code;
    while ((code = ksp->EnumKeys(provider, NULL, &one, &state, MACHINE | SILENT)) == 0) {
        count += wcscmp(one->pszName, name) == 0;
        OK(ksp->IsAlgSupported(provider, one->pszAlgid, 0));
        OK(ksp->FreeBuffer(one));
    }
    GIVES(NTE_NO_MORE_ITEMS, code);
    OK(ksp->FreeBuffer(state));
    return count;
}

static H make(LPCWSTR algorithm, LPCWSTR name, DWORD bits, DWORD flags) {
    BYTE descriptor[20] = {1};
    H key = 0;
    OK(ksp->CreatePersistedKey(provider, &key, algorithm, name, 0, MACHINE | flags));
    OK(set_number(key, L"Length", bits));
    OK(set_number(key, L"Export Policy", 0));
    OK(set_number(key, L"Key Usage", NCRYPT_ALLOW_SIGNING_FLAG));
    OK(ksp->SetKeyProperty(provider, key, L"Security Descr", descriptor, sizeof descriptor, DACL_SECURITY_INFORMATION));
    OK(ksp->FinalizeKey(provider, key, SILENT));
    NUMBER_IS(key, L"Length", bits);
    NUMBER_IS(key, L"Key Type", MACHINE);
    return key;
}

static void ad_cs(void) {
    NCryptAlgorithmName *algorithms;
    DWORD count;
    H key;
    OK(ksp->EnumAlgorithms(provider, NCRYPT_SIGNATURE_OPERATION, &count, &algorithms, 0));
    TRUE_THAT(count == 4 && wcscmp(algorithms[0].pszName, L"RSA") == 0 && wcscmp(algorithms[3].pszName, L"ECDSA_P521") == 0);
    OK(ksp->FreeBuffer(algorithms));
    TRUE_THAT(count_keys(L"rsa") == 1 && count_keys(L"Z\x00fcrich CA") == 0 && count_keys(L"ed25519") == 0);
    OK(ksp->FreeKey(provider, make(L"RSA", L"issuing", 3072, 0)));
    key = open_key(L"issuing", 0, MACHINE | SILENT);
    hash("sha256");
    sign(key, &with_sha256, BCRYPT_PAD_PKCS1, "issuing.sha256.sig");
    GIVES(NTE_PERM, ksp->Decrypt(provider, key, result, length, NULL, result, length, &length, BCRYPT_PAD_PKCS1));
    OK(ksp->FreeKey(provider, make(L"ECDSA_P256", L"p384", 256, 0)));
    GIVES(NTE_EXISTS, ksp->CreatePersistedKey(provider, &key, L"ECDSA_P384", L"p384", 0, MACHINE));
    key = make(L"ECDSA_P384", L"p384", 384, NCRYPT_OVERWRITE_KEY_FLAG);
    hash("sha384");
    sign(key, NULL, 0, "p384.sha384.raw");
    export_verifies(key, BCRYPT_ECDSA_P384_ALGORITHM, BCRYPT_ECCPUBLIC_BLOB, NULL, 0);
    key = make(L"ECDSA_P521", L"Z\x00fcrich CA", 521, 0);
    TRUE_THAT(count_keys(L"Z\x00fcrich CA") == 1);
    OK(ksp->DeleteKey(provider, key, SILENT));
    GIVES(NTE_INVALID_HANDLE, ksp->FreeKey(provider, key));
    GIVES(NTE_BAD_KEYSET, ksp->OpenKey(provider, &key, L"Z\x00fcrich CA", 0, MACHINE));
    OK(ksp->DeleteKey(provider, open_key(L"rotated", 0, 0), 0));
}

/* OpenSSL encrypted the file `secret`. */
static void sql_server(void) {
    BCRYPT_OAEP_PADDING_INFO oaep = {BCRYPT_SHA1_ALGORITHM, NULL, 0}, labelled = {BCRYPT_SHA256_ALGORITHM, (PUCHAR) "ab", 2};
    struct { const char *file; void *padding; DWORD flags; } all[] = {
        {"secret.oaep", &oaep, BCRYPT_PAD_OAEP}, {"secret.labelled", &labelled, BCRYPT_PAD_OAEP}, {"secret.pkcs1", NULL, BCRYPT_PAD_PKCS1}};
    BYTE secret[32], cipher[256];
    H key = open_key(L"rsa", 0, 0);
    fetch("secret", secret, sizeof secret);
    for (int one = 0; one < 3; one++) {
        DWORD size = fetch(all[one].file, cipher, sizeof cipher), flags = all[one].flags;
        OK(ksp->Decrypt(provider, key, cipher, size, all[one].padding, NULL, 0, &length, flags));
        TRUE_THAT(length >= 32);
        GIVES(NTE_BUFFER_TOO_SMALL, ksp->Decrypt(provider, key, cipher, size, all[one].padding, result, 31, &length, flags));
        OK(ksp->Decrypt(provider, key, cipher, size, all[one].padding, result, length, &length, flags));
        TRUE_THAT(length == 32 && memcmp(result, secret, 32) == 0);
    }
    OK(ksp->Encrypt(provider, key, secret, 32, &oaep, cipher, sizeof cipher, &length, BCRYPT_PAD_OAEP));
    save("secret.encrypted", cipher, length);
    GIVES(NTE_DECRYPTION_FAILURE, ksp->Decrypt(provider, key, cipher, 256, &labelled, result, 256, &length, BCRYPT_PAD_OAEP));
}

static void mistakes(void) {
    BCRYPT_PKCS1_PADDING_INFO md5 = {BCRYPT_MD5_ALGORITHM};
    H key = open_key(L"rsa", 0, 0), other, foreign = (H)&provider;
    PVOID state = &provider;
    NCryptKeyName *name;
    WCHAR long_name[2000] = {0};
    hash("sha256");
    GIVES(NTE_INVALID_PARAMETER, ksp->OpenProvider(NULL, NULL, 0));
    GIVES(NTE_BAD_FLAGS, ksp->OpenProvider(&other, NULL, 1));
    GIVES(NTE_INVALID_HANDLE, ksp->OpenKey(foreign, &other, L"rsa", 0, 0));
    GIVES(NTE_INVALID_HANDLE, ksp->OpenKey(key, &other, L"rsa", 0, 0));
    GIVES(NTE_INVALID_PARAMETER, ksp->OpenKey(provider, NULL, L"rsa", 0, 0));
    GIVES(NTE_INVALID_PARAMETER, ksp->OpenKey(provider, &other, NULL, 0, 0));
    GIVES(NTE_INVALID_PARAMETER, ksp->OpenKey(provider, &other, wmemset(long_name, L'x', 1999), 0, 0));
    GIVES(NTE_INVALID_PARAMETER, ksp->OpenKey(provider, &other, L"\xd800", 0, 0));
    GIVES(NTE_BAD_FLAGS, ksp->OpenKey(provider, &other, L"rsa", 0, 4));
    GIVES(NTE_BAD_KEYSET, ksp->OpenKey(provider, &other, L"none", 0, 0));
    GIVES(NTE_NOT_SUPPORTED, ksp->OpenKey(provider, &other, L"ed25519", 0, 0));
    GIVES(NTE_NOT_SUPPORTED, ksp->GetKeyProperty(provider, key, L"Colour", result, 4, &length, 0));
    GIVES(NTE_NOT_SUPPORTED, ksp->GetProviderProperty(provider, L"Colour", result, 4, &length, 0));
    GIVES(NTE_NOT_SUPPORTED, set_number(key, L"Colour", 1));
    GIVES(NTE_INVALID_PARAMETER, ksp->GetKeyProperty(provider, key, NULL, result, 4, &length, 0));
    GIVES(NTE_INVALID_PARAMETER, ksp->GetKeyProperty(provider, key, L"Length", result, 4, NULL, 0));
    GIVES(NTE_INVALID_PARAMETER, ksp->SetKeyProperty(provider, key, L"Length", NULL, 4, 0));
    GIVES(NTE_BAD_KEY_STATE, set_number(key, L"Length", 4096));
    GIVES(NTE_BAD_KEY_STATE, ksp->FinalizeKey(provider, key, 0));
    memset(result, 7, sizeof result);
    GIVES(NTE_BUFFER_TOO_SMALL, ksp->GetKeyProperty(provider, key, L"Length", result, 3, &length, 0));
    TRUE_THAT(length == 4);
    GIVES(NTE_BUFFER_TOO_SMALL, ksp->SignHash(provider, key, &with_sha256, digest, 32, result, 255, &length, BCRYPT_PAD_PKCS1));
    TRUE_THAT(length == 256);
    GIVES(NTE_BUFFER_TOO_SMALL, ksp->ExportKey(provider, key, 0, L"PUBLICBLOB", NULL, result, 100, &length, 0));
    TRUE_THAT(result[0] == 7);
    GIVES(NTE_INVALID_PARAMETER, ksp->SignHash(provider, key, &with_sha256, digest, 31, result, 256, &length, BCRYPT_PAD_PKCS1));
    GIVES(NTE_INVALID_PARAMETER, ksp->SignHash(provider, key, &with_sha256, NULL, 32, result, 256, &length, BCRYPT_PAD_PKCS1));
    GIVES(NTE_INVALID_PARAMETER, ksp->SignHash(provider, key, NULL, digest, 32, result, 256, &length, BCRYPT_PAD_PSS));
    GIVES(NTE_BAD_FLAGS, ksp->SignHash(provider, key, &with_sha256, digest, 32, result, 256, &length, BCRYPT_PAD_PKCS1 | BCRYPT_PAD_PSS));
    GIVES(NTE_NOT_SUPPORTED, ksp->SignHash(provider, key, &md5, digest, 16, result, 256, &length, BCRYPT_PAD_PKCS1));
    GIVES(NTE_BAD_SIGNATURE, ksp->VerifySignature(provider, key, &with_sha256, digest, 32, result, 255, BCRYPT_PAD_PKCS1));
    GIVES(NTE_INVALID_HANDLE, try_to_sign(foreign));
    GIVES(NTE_INVALID_HANDLE, try_to_sign(provider));
    GIVES(NTE_INVALID_HANDLE, try_to_sign(0));
    GIVES(NTE_NOT_SUPPORTED, ksp->ExportKey(provider, key, 0, L"RSAFULLPRIVATEBLOB", NULL, NULL, 0, &length, 0));
    GIVES(NTE_BAD_TYPE, ksp->ExportKey(provider, key, 0, L"ECCPUBLICBLOB", NULL, NULL, 0, &length, 0));
    GIVES(NTE_NOT_SUPPORTED, ksp->ImportKey(provider, 0, L"RSAFULLPRIVATEBLOB", NULL, &other, result, 10, 0));
    GIVES(NTE_NOT_SUPPORTED, ksp->SecretAgreement(provider, key, key, &other, 0));
    GIVES(NTE_INVALID_PARAMETER, ksp->EnumKeys(provider, NULL, &name, &state, 0));
    GIVES(NTE_INVALID_PARAMETER, ksp->FreeBuffer(&provider));
    GIVES(NTE_NOT_SUPPORTED, ksp->CreatePersistedKey(provider, &other, L"DSA", L"draft", 0, 0));
    OK(ksp->CreatePersistedKey(provider, &other, L"RSA", L"draft", 0, 0));
    GIVES(NTE_NOT_SUPPORTED, set_number(other, L"Length", 1024));
    GIVES(NTE_NOT_SUPPORTED, set_number(other, L"Export Policy", NCRYPT_ALLOW_EXPORT_FLAG));
    GIVES(NTE_BAD_KEY_STATE, try_to_sign(other));
    OK(ksp->FreeKey(provider, other));
    TRUE_THAT(count_keys(L"draft") == 0);
    OK(try_to_sign(key));
    OK(ksp->FreeKey(provider, key));
    GIVES(NTE_INVALID_HANDLE, ksp->FreeKey(provider, key));
    GIVES(NTE_INVALID_HANDLE, ksp->FreeProvider(foreign));
}

#define PIN(text) (PBYTE)(text), sizeof(text)

/* No password is kept. */
static void passwords(void) {
    CREDENTIALW stored = {.Type = CRED_TYPE_GENERIC, .TargetName = L"Strongroom", .UserName = L"user",
                          .CredentialBlob = (BYTE *)L"12345678", .CredentialBlobSize = 16, .Persist = CRED_PERSIST_LOCAL_MACHINE};
    H key = open_key(L"p256", 0, 0), other;
    hash("sha256");
    NUMBER_IS(key, L"Key Usage", NCRYPT_ALLOW_SIGNING_FLAG);
    GIVES(NTE_SILENT_CONTEXT, try_to_sign(key));
    /* A program that repeats a wrong password does not lock its user. */
    for (int round = 0; round < 10; round++) {
        GIVES(INCORRECT_PASSWORD, ksp->SetKeyProperty(provider, key, L"SmartCardPin", PIN(L"user:wrong"), 0));
        GIVES(INCORRECT_PASSWORD, ksp->SetKeyProperty(provider, key, L"SmartCardPin", PIN(L"nobody:12345678"), 0));
    }
    OK(ksp->SetKeyProperty(provider, key, L"SmartCardPin", PIN(L"12345678"), 0));
    OK(try_to_sign(key));
    GIVES(NTE_SILENT_CONTEXT, try_to_sign(open_key(L"p256", 0, 0)));
    OK(ksp->OpenProvider(&other, NULL, 0));
    OK(ksp->SetProviderProperty(other, L"SmartCardPin", PIN(L"user:12345678"), 0));
    OK(ksp->OpenKey(other, &key, L"each-time", 0, 0));
    OK(try_to_sign(key));
    OK(try_to_sign(key));
    TRUE_THAT(CredWriteW(&stored, 0));
    OK(try_to_sign(open_key(L"p256", 0, 0)));
    TRUE_THAT(CredDeleteW(L"Strongroom", CRED_TYPE_GENERIC, 0));
}

/* How programs learn a provider's key sizes. No host is needed. */
static void unnamed_key(void) {
    LPCWSTR names[] = {NULL, L""};
    for (int one = 0; one < 2; one++) {
        H key;
        OK(ksp->CreatePersistedKey(provider, &key, L"RSA", names[one], 0, 0));
        DWORD *lengths = (DWORD *)property(key, L"Lengths");
        TRUE_THAT(lengths[0] == 2048 && lengths[1] == 8192);
        GIVES(NTE_NOT_SUPPORTED, ksp->FinalizeKey(provider, key, 0));
        OK(ksp->FreeKey(provider, key));
    }
}

static S set_curve(H key, LPCWSTR curve) {
    return ksp->SetKeyProperty(provider, key, L"ECCCurveName", (PBYTE)curve, 2 * wcslen(curve) + 2, 0);
}

static void named_curve(void) {
    H key;
    OK(ksp->IsAlgSupported(provider, L"ECDSA", 0));
    OK(ksp->CreatePersistedKey(provider, &key, L"ECDSA_P256", L"curve", 0, 0));
    OK(set_curve(key, L"secP256r1"));
    GIVES(NTE_NOT_SUPPORTED, set_curve(key, L"nistP384"));
    OK(ksp->CreatePersistedKey(provider, &key, L"RSA", L"curve", 0, 0));
    GIVES(NTE_NOT_SUPPORTED, set_curve(key, L"nistP256"));
    OK(ksp->CreatePersistedKey(provider, &key, L"ECDSA", L"curve", 0, 0));
    OK(set_number(key, L"Length", 521));
    TEXT_IS(key, L"ECCCurveName", L"nistP521");
    OK(ksp->CreatePersistedKey(provider, &key, L"ECDSA", L"curve", 0, 0));
    GIVES(NTE_NOT_SUPPORTED, set_curve(key, L"brainpoolP256r1"));
    OK(set_curve(key, L"nistP384"));
    OK(ksp->FinalizeKey(provider, key, 0));
    TEXT_IS(key, L"Algorithm Name", L"ECDSA_P384");
    GIVES(NTE_BAD_KEY_STATE, set_curve(key, L"nistP256"));
    hash("sha384");
    sign(key, NULL, 0, "curve.sha384.raw");
}

static void security_descriptor(void) {
    BYTE of_file[1024];
    DWORD needed, size, parts = DACL_SECURITY_INFORMATION;
    H key = open_key(L"p256", 0, MACHINE);
    OK(ksp->GetKeyProperty(provider, key, L"Security Descr", NULL, 0, &needed, parts));
    OK(ksp->GetKeyProperty(provider, key, L"Security Descr", result, needed, &length, parts));
    TRUE_THAT(IsValidSecurityDescriptor(result));
    TRUE_THAT(GetFileSecurityW(L"C:\\ProgramData\\Strongroom\\client-0.pem", parts, of_file, sizeof of_file, &size));
    TRUE_THAT(length == size && memcmp(result, of_file, size) == 0);
}

static void custom_properties(void) {
    DWORD bits = 3072;
    H key = open_key(L"rsa", 0, 0);
    GIVES(NTE_NOT_FOUND, ksp->GetKeyProperty(provider, key, L"Length", result, 4, &length, PERSIST_ONLY));
    GIVES(NTE_NOT_FOUND, ksp->GetProviderProperty(provider, L"Name", NULL, 0, &length, PERSIST_ONLY));
    OK(ksp->CreatePersistedKey(provider, &key, L"RSA", L"draft", 0, 0));
    GIVES(NTE_NOT_SUPPORTED, ksp->SetKeyProperty(provider, key, L"Length", (PBYTE)&bits, sizeof bits, PERSIST_ONLY));
    NUMBER_IS(key, L"Length", 2048);
}

/* OpenSSL encrypted the file `block`. */
static void no_padding(void) {
    BYTE plain[256], cipher[256];
    H key = open_key(L"rsa", 0, 0);
    TRUE_THAT(fetch("block", plain, 256) == 256 && fetch("block.raw", cipher, 256) == 256);
    OK(ksp->Decrypt(provider, key, cipher, 256, NULL, result, 256, &length, NCRYPT_NO_PADDING_FLAG));
    TRUE_THAT(length == 256 && memcmp(result, plain, 256) == 0);
    OK(ksp->Encrypt(provider, key, plain, 256, NULL, result, 256, &length, NCRYPT_NO_PADDING_FLAG));
    TRUE_THAT(length == 256 && memcmp(result, cipher, 256) == 0);
}

/* The certificate of the file linked.der in the account's store. It is added if it is not there. */
static PCCERT_CONTEXT stored_certificate(HCERTSTORE *store) {
    BYTE der[2048];
    DWORD size = fetch("linked.der", der, sizeof der);
    PCCERT_CONTEXT certificate;
    TRUE_THAT(*store = CertOpenSystemStoreW(0, L"MY"));
    TRUE_THAT(CertAddEncodedCertificateToStore(*store, X509_ASN_ENCODING, der, size, CERT_STORE_ADD_USE_EXISTING, &certificate));
    return certificate;
}

static void link_by_label(void) {
    CRYPT_KEY_PROV_INFO link = {.pwszContainerName = L"web", .pwszProvName = L"Strongroom Key Storage Provider"};
    HCERTSTORE store;
    PCCERT_CONTEXT certificate = stored_certificate(&store);
    TRUE_THAT(CertSetCertificateContextProperty(certificate, CERT_KEY_PROV_INFO_PROP_ID, 0, &link));
    CertFreeCertificateContext(certificate);
    TRUE_THAT(CertCloseStore(store, 0));
}

/* As CryptAcquireCertificatePrivateKey opens it. */
static H open_linked(void) {
    CRYPT_KEY_PROV_INFO link[32];
    DWORD size = sizeof link;
    HCERTSTORE store;
    TRUE_THAT(CertGetCertificateContextProperty(stored_certificate(&store), CERT_KEY_PROV_INFO_PROP_ID, link, &size));
    return open_key(link->pwszContainerName, link->dwKeySpec, SILENT);
}

/* .NET opens a key again by its name. */
static void linked(void) {
    hash("sha256");
    sign(open_key((WCHAR *)property(open_linked(), L"Name"), 0, 0), NULL, 0, "linked.sha256.raw");
}

/* No password is kept. */
static void linked_then_pin(void) {
    H key = open_linked(), again = open_key((WCHAR *)property(key, L"Unique Name"), 0, 0);
    TEXT_IS(key, L"Algorithm Group", L"ECDSA");
    hash("sha256");
    GIVES(NTE_SILENT_CONTEXT, try_to_sign(key));
    OK(ksp->SetKeyProperty(provider, key, L"SmartCardPin", PIN(L"user:12345678"), 0));
    sign(key, NULL, 0, "linked.sha256.raw");
    OK(ksp->SetKeyProperty(provider, again, L"SmartCardPin", PIN(L"user:12345678"), 0));
    OK(try_to_sign(again));
    OK(ksp->VerifySignature(provider, key, NULL, digest, digest_length, result, length, 0));
}

static void delete_linked(void) {
    OK(ksp->DeleteKey(provider, open_linked(), 0));
}

static void service(void) {
    hash("sha256");
    OK(try_to_sign(open_key(L"machine-key", 0, MACHINE | SILENT)));
}

static void denied(void) {
    H key;
    GIVES(NTE_PERM, ksp->OpenKey(provider, &key, L"machine-key", 0, MACHINE | SILENT));
}

static DWORD WINAPI sign_until_enough(void *key) {
    BYTE signature[64];
    DWORD size;
    while (GetFileAttributesA("enough") == INVALID_FILE_ATTRIBUTES)
        OK(ksp->SignHash(provider, (H)key, NULL, digest, 32, signature, 64, &size, SILENT));
    OK(ksp->SignHash(provider, (H)key, NULL, digest, 32, signature, 64, &size, SILENT));
    return 0;
}

/* Threads of a web server sign with one handle, while hosts die. */
static void iis(void) {
    HANDLE threads[3];
    H key = open_key(L"p256", 0, MACHINE | SILENT);
    hash("sha256");
    for (int one = 0; one < 3; one++) threads[one] = CreateThread(NULL, 0, sign_until_enough, (void *)key, 0, NULL);
    save("begun", "", 0);
    WaitForMultipleObjects(3, threads, TRUE, INFINITE);
    sign(key, NULL, 0, "p256.sha256.raw");
}

static void no_host(void) {
    H key;
    GIVES(DEVICE_NOT_READY, ksp->OpenKey(provider, &key, L"p256", 0, 0));
}

static void no_configuration(void) {
    H key;
    GIVES(DEVICE_NOT_FOUND, ksp->OpenKey(provider, &key, L"p256", 0, 0));
}

/* Prints the microseconds of a signature. */
static void speed(void) {
    LARGE_INTEGER begin, end, second;
    H key = open_key(L"p256", 0, 0);
    hash("sha256");
    QueryPerformanceFrequency(&second);
    QueryPerformanceCounter(&begin);
    for (int round = 0; round < 2000; round++) OK(try_to_sign(key));
    QueryPerformanceCounter(&end);
    printf("%.0f\n", 1e6 * (end.QuadPart - begin.QuadPart) / second.QuadPart / 2000);
}

int main(int count, char **words) {
#define SCENE(name) {#name, name}
    struct { const char *name; void (*play)(void); } scenes[] = {
        SCENE(signtool), SCENE(dotnet), SCENE(java), SCENE(ad_cs), SCENE(sql_server), SCENE(mistakes), SCENE(passwords),
        SCENE(iis), SCENE(no_host), SCENE(no_configuration), SCENE(speed), SCENE(unnamed_key), SCENE(named_curve),
        SCENE(security_descriptor), SCENE(custom_properties), SCENE(no_padding), SCENE(link_by_label), SCENE(linked),
        SCENE(linked_then_pin), SCENE(delete_linked), SCENE(service), SCENE(denied)};
    /* Programs unload the provider between two uses. */
    FreeLibrary(load());
    OK(ksp->OpenProvider(&provider, L"Strongroom Key Storage Provider", 0));
    for (size_t one = 0; count == 2 && one < sizeof scenes / sizeof *scenes; one++) {
        if (strcmp(words[1], scenes[one].name) != 0) continue;
        scenes[one].play();
        return 0;
    }
    return 2;
}
