# shellcheck shell=bash disable=SC2154
# The setup for services, by commands alone, in an account that has its own enrolment. `run` sources this file after command.sh.
#
# Wine keeps no ACL. It derives one from the file's mode (SYSTEM, the owner, Everyone), and turns a new ACL into a mode.

own_folder=$(echo "$WINEPREFIX"/drive_c/users/*/AppData/Roaming/Strongroom)
has_mode() { stat -c %a "$folder" | grep -x "$1"; }
reported() { grep -E -- "$1" doctor.report; }
run_doctor() { exe doctor >doctor.report 2>&1; cat doctor.report; }

# Enrolment

fails "password --machine needs the machine's enrolment" "client join --machine" exe windows password --machine user
cp -r "$own_folder" own.before
line=$("$strongroom" serve enroll machine --hosts "$host" | grep -o "$host/[^ ']*")
step "enroll --machine writes the machine's configuration" saying 'ProgramData.Strongroom.config.toml' exe enroll --machine "$line"
step "and leaves the account's alone" diff -r own.before "$own_folder"
step "its new folder is closed to other users" has_mode '7.0'

# The password file

run_doctor >/dev/null
step "doctor names the machine's configuration" reported "machine: configuration +ok .*ProgramData.*programs use .*AppData"
step "doctor misses the password file" reported "machine: password +look .*does not exist"
step "doctor names who can read" reported 'machine: access +ok .*readable by NT AUTHORITY.SYSTEM'
fails "password --machine refuses a wrong one" "password of user is wrong" with_password not-the-password windows password --machine user
step "and stores nothing" test ! -e "$folder/password"
fails "password --machine takes no other configuration" "cannot be combined" exe --config other.toml windows password --machine user
# As cmd's `echo user:… > password` writes it.
printf 'user:%s \r\n' "$pin" >"$folder/password"
fails "doctor finds a blank after the password" "refuses the name or password .*white space" exe doctor
: >"$folder/password"
step "doctor finds an empty password file" saying "contains no password" exe doctor
step "password --machine replaces the file" saying "Services log in as user" exe windows password --machine user
run_doctor >/dev/null
step "doctor logs in with it" reported "machine: password +ok .*logs in as user"
step "doctor finds a file that is more open than its folder" reported "Everyone can read .*password"

# Access

chmod 755 "$folder"
step "doctor warns of a folder that everyone can read" saying "look +Everyone can read [^ ]*Strongroom " exe doctor
chmod 757 "$folder"
step "or write" saying "look +Everyone can write [^ ]*Strongroom " exe doctor
# Wine cannot mark an ACL as protected, so each change inherits the parent's entries.
fails "grant --revoke reports access that is inherited" "Everyone inherits its access" exe windows grant --revoke Everyone
chmod 700 "${folder%/*}"
step "grant --revoke removes an account" exe windows grant --revoke Everyone
step "from the folder's ACL" has_mode '7.0'
fails "grant refuses a group of all users" "would let any user read" exe windows grant 'BUILTIN\Users'
fails "grant refuses an unknown account" "cannot find the account" exe windows grant 'IIS AppPool\none'
fails "grant keeps the system's access" "must keep its access" exe windows grant --revoke '*S-1-5-18'
# A mode has no room for another account, so Wine's trace of the call has to show the entry.
traced() { WINEDEBUG=-all,+advapi "$@" 2>&1 | tr -d '\r\n\t'; }
step "grant adds an entry to read, which files inherit" \
    saying 'Permissions = 0x1200a9grfAccessMode = 1grfInheritance = 0x3.*SetNamedSecurityInfoW L[^ ]*Strongroom" .*"S-1-5-20"' \
    traced exe windows grant 'NT AUTHORITY\NETWORK SERVICE' --json

# A new password, while the machine's file has the old one

"$strongroom" key create machine-key >/dev/null
openssl dgst -sha256 -binary -out document.sha256 exe.data
step "the account stores its password" exe windows password user
STRONGROOM_NEW_PASSWORD=a-new-password step "user change-password updates it" saying "stored password was updated" exe user change-password
step "and the provider signs with it" replay service
step "the account forgets it" exe windows password --forget
STRONGROOM_PASSWORD=a-new-password STRONGROOM_NEW_PASSWORD=$pin "$strongroom" user change-password >/dev/null

# An account without access

chmod 000 "$own_folder"
step "a service that is denied its own profile signs with the machine's setup" replay service
chmod 700 "$own_folder"
rm -r "$own_folder"
chmod 000 "$folder"/client-*.pem
step "the provider reports an unreadable client key as denied" replay denied
chmod 600 "$folder"/client-*.pem
chmod 000 "$folder"
step "and an unreadable folder" replay denied
fails "so does the command" "config.toml: Access (is )?denied" exe key list
fails "doctor names the command that grants access" "windows grant ACCOUNT" exe doctor
line=$("$strongroom" serve enroll person --hosts "$host" | grep -o "$host/[^ ']*")
step "a person can still enrol" saying 'AppData.Roaming.Strongroom.config.toml' exe enroll "$line"
step "and their doctor does not call the machine's configuration missing" saying "access to .*ProgramData.* is denied" exe doctor
chmod 700 "$folder"
step "password --machine --forget" saying "was deleted" exe windows password --machine --forget
step "removes the file" test ! -e "$folder/password"
