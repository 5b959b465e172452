# ci/package fills this in like strongroom.spec, and also sets `etcd` to etcd's version.
Name: strongroom-etcd
Version: %{version}
Release: 1
Summary: etcd %{etcd} for the hosts of a Strongroom cluster
License: Apache-2.0 AND BSD-2-Clause AND BSD-3-Clause AND ISC AND MIT
Requires: strongroom
Provides: bundled(etcd) = %{etcd}

%description
The service of Strongroom runs this etcd as a confined child process, on hosts
that were set up by "strongroom cluster create" or "strongroom cluster join".
The package starts nothing and opens no port.

%prep
%build
%install
cp -a %{tree}/. %{buildroot}/

%post
@system.sh@
restart_etcd

%files -f %{list}
