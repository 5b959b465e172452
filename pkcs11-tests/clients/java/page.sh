# examples/java/README.md: its commands as they stand, in a token of their own; and the provider by java.security.

first_token=$XDG_DATA_HOME
export XDG_DATA_HOME=$work/page
token "page"
mkdir page-commands
cp strongroom.cfg "$root/examples/java/Https.java" page-commands
step "a jar for the page" jar "${quick[@]}" --create --file page-commands/program.jar -C program Hello.class
{
    echo "trap 'kill \$!' EXIT" # the page leaves its server running
    commands_of java | sed "s/8443/$(free_port)/"
} >page-commands/page.sh
step "the page's commands run" env --chdir=page-commands sh -ex page.sh
cp output said
step "the page's jar is verified" grep -x "jar verified." said
step "the page's HTTPS server answers its curl" grep "hello$" said
# Not by option, but for all programs of a machine: a line of java.security.
echo "security.provider.12=SunPKCS11 $work/strongroom.cfg" >java.security
says "a provider named in java.security" "contains 3 entries" keytool "${quick[@]}" \
    -J-Djava.security.properties="$work/java.security" -storetype PKCS11 -keystore NONE -storepass "$pin" -list
export XDG_DATA_HOME=$first_token
