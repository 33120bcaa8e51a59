# The files are final, so RPM must not strip, compile or index them.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: pyconsul
Version: @@version
Release: @@revision
Summary: Consul-compatible agent and tools
License: Apache-2.0
AutoReqProv: no
Requires: glibc >= @@glibc
Requires(pre): coreutils, grep
Requires(post): coreutils, /usr/sbin/useradd

%description
@@description.
The licences of the included components are in @@prefix/share/licenses.

%install
mkdir -p "%{buildroot}"
cp -alT "@@root" "%{buildroot}"

%pre
@@preinst

%post
@@postinst

%preun
@@prerm

%postun
@@postrm

%files
%defattr(-,root,root,-)
@@prefix
/usr/lib/systemd/system/*.service
