/* A program that signs once: short_job MODULE PIN. Without the PIN, it makes the token and the key. */
#include "host.h"

int main(int count, char **arguments) {
    CK_FUNCTION_LIST *p11 = functions(load(arguments[1], RTLD_NOW));
    CK_SLOT_ID slots[8];
    CK_ULONG found = 8;
    CHECK(CKR_OK, p11->C_Initialize(NULL));
    CHECK(CKR_OK, p11->C_GetSlotList(CK_TRUE, slots, &found));
    if (count == 2) {
        CK_SESSION_HANDLE session = open_at(p11, make_token_at(p11, slots[0]));
        login_at(p11, session);
        ec_key(p11, session, CK_TRUE);
    } else {
        CK_SESSION_HANDLE session = open_at(p11, slots[0]);
        CK_ATTRIBUTE label = {CKA_LABEL, "host key", 8};
        CK_OBJECT_HANDLE key = 0;
        CHECK(CKR_OK, p11->C_Login(session, CKU_USER, (CK_UTF8CHAR *)arguments[2], strlen(arguments[2])));
        CHECK(CKR_OK, p11->C_FindObjectsInit(session, &label, 1));
        CHECK(CKR_OK, p11->C_FindObjects(session, &key, 1, &found));
        CHECK(CKR_OK, p11->C_FindObjectsFinal(session));
        sign_with(p11, session, key);
    }
    CHECK(CKR_OK, p11->C_Finalize(NULL));
    return 0;
}
