# ci/package sets `version`, `tree` (the folder with the files) and `list` (their paths), and replaces @system.sh@ with ci/packaging/system.sh.
Name: strongroom
Version: %{version}
Release: 1
Summary: HSM as a PKCS#11 library, with a command to care for it
License: Apache-2.0
Requires(post): shadow-utils
Suggests: strongroom-etcd
# A pkg-config file needs no pkg-config.
%global __requires_exclude pkg-config

%description
Programs load libstrongroom.so; it keeps their keys in one sealed file, signs
and encrypts with them, and never hands a sensitive key out. The command
strongroom cares for people, keys, backups and the audit log.

%prep
%build
%install
cp -a %{tree}/. %{buildroot}/

%post
@system.sh@
create_user_and_folder
restart_services
report_upgrade

%preun
@system.sh@
[ "$1" != 0 ] || stop_services

%postun
@system.sh@
if [ "$1" = 0 ]; then
    unlink_cluster_drop_in
    reload_services
    report_removal
fi

%files -f %{list}
%dir /etc/strongroom
%config(noreplace) /etc/strongroom/config.toml
