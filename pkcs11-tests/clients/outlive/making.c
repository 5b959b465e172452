/* Makes AES keys and EC pairs on the token until a file appears, with labels that no other run has. Then it begins anew and counts
 * them: what was answered with CKR_OK is there, and nothing is there twice. After a failure the next call has to succeed.
 * Usage: making MODULE PIN FILE [WAITING]
 * WAITING is for a cluster, where one host after the other may fail, and keys take time to reach all. The program makes this
 * file when it has made its last key, and counts when the file is gone. */
#include "host.h"
#include <signal.h>
#include <sys/prctl.h>

enum { MOST = 1000000 };
static CK_RV answers[MOST];

static CK_SESSION_HANDLE logged_in(CK_FUNCTION_LIST *p11, char *pin) {
    CK_SLOT_ID slot;
    CK_ULONG one = 1;
    CHECK(CKR_OK, p11->C_Initialize(NULL));
    CHECK(CKR_OK, p11->C_GetSlotList(CK_TRUE, &slot, &one));
    CK_SESSION_HANDLE session = open_at(p11, slot);
    CHECK(CKR_OK, p11->C_Login(session, CKU_USER, (CK_UTF8CHAR *)pin, strlen(pin)));
    return session;
}

static CK_ULONG objects(int number) { /* every other one is a pair */
    return 1 + number % 2;
}

static CK_RV make(CK_FUNCTION_LIST *p11, CK_SESSION_HANDLE session, int number) {
    char label[32];
    CK_BYTE p256[] = {6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7};
    CK_BBOOL yes = CK_TRUE;
    CK_ULONG bytes = 32;
    CK_ATTRIBUTE attributes[] = {{CKA_TOKEN, &yes, 1},
                                 {CKA_LABEL, label, (CK_ULONG)sprintf(label, "made-%d-%d", (int)getpid(), number)},
                                 {CKA_VALUE_LEN, &bytes, sizeof bytes},
                                 {CKA_EC_PARAMS, p256, sizeof p256}};
    CK_ATTRIBUTE public_attributes[] = {attributes[0], attributes[1], attributes[3]};
    CK_MECHANISM aes = {CKM_AES_KEY_GEN, NULL, 0}, ec = {CKM_EC_KEY_PAIR_GEN, NULL, 0};
    CK_OBJECT_HANDLE key, public_key;
    if (objects(number) == 1)
        return p11->C_GenerateKey(session, &aes, attributes, 3, &key);
    return p11->C_GenerateKeyPair(session, &ec, public_attributes, 3, attributes, 2, &public_key, &key);
}

static void make_file(const char *path) {
    FILE *file = fopen(path, "w");
    if (!file || fclose(file))
        exit(2);
}

static void show_life(void) {
    char path[4096], *folder = getenv("SIGNS_OF_LIFE");
    if (folder && snprintf(path, sizeof path, "%s/keys", folder) > 0)
        make_file(path);
}

int main(int count, char **word) {
    if (count != 4 && count != 5)
        return 2;
    char *waiting = word[4];
    prctl(PR_SET_PDEATHSIG, SIGKILL); /* A test that fails may remove FILE before it is seen. */
    CK_FUNCTION_LIST *p11 = functions(load(word[1], RTLD_NOW));
    CK_SESSION_HANDLE session = logged_in(p11, word[2]);
    int made = 0, calls = 0, in_a_row = 0, wrong = 0;
    while (access(word[3], F_OK) && calls < MOST) {
        answers[calls] = make(p11, session, calls);
        if (answers[calls] == CKR_OK) {
            made++;
            show_life();
        }
        if (answers[calls] != CKR_OK || waiting) /* In a cluster, leave the hosts time to pass the keys on. */
            usleep(answers[calls] ? 100000 : 20000);
        calls++;
    }
    p11->C_Finalize(NULL);
    if (waiting)
        for (make_file(waiting); !access(waiting, F_OK);)
            usleep(100000);
    session = logged_in(p11, word[2]);
    printf("keys %d, other answers %d\n", made, calls - made);
    for (int number = 0; number < calls; number++) {
        char label[32];
        sprintf(label, "made-%d-%d", (int)getpid(), number);
        CK_ULONG there = count_of(p11, session, label), wanted = objects(number);
        const char *finding = there > wanted                             ? "there twice"
                              : answers[number] == CKR_OK && !there      ? "lost"
                              : there && there < wanted                  ? "half a pair"
                                                                         : NULL;
        in_a_row = answers[number] ? in_a_row + 1 : 0;
        if (in_a_row == 2 && !waiting && ++wrong)
            printf("%s: failed after a failure\n", label);
        if (answers[number])
            printf("answer 0x%lx, and the key is %sthere\n", answers[number], there ? "" : "not ");
        if (finding && ++wrong)
            printf("%s: %s\n", label, finding);
    }
    CHECK(CKR_OK, p11->C_Finalize(NULL));
    return wrong || !made;
}
