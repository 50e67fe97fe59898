# The same package serves RHEL, Fedora and SUSE, so this file uses no distribution-specific macros. It
# packages programs that are already compiled. `packaging/release` runs rpmbuild in the root of the sources,
# and defines the macros `built` and `samba_bounds`.

%global debug_package %{nil}
%global _build_id_links none
# The library is private to Holdfast, so the package does not list it under Provides.
%global __provides_exclude_from ^/usr/lib/holdfast/

Name:           holdfast
Version:        0.4.0
Release:        1
Summary:        Durable SMB handles that survive the death of their file server
License:        MIT OR Apache-2.0
Group:          System Environment/Daemons
URL:            https://github.com/holdfast/holdfast
%{?samba_bounds:Requires: %{samba_bounds}}
Requires(post): /usr/bin/systemd-sysusers
# Holdfast runs `ip` to compare the routing rules of the nodes, and `ss` beside CTDB.
Recommends:     (iproute or iproute2)
Recommends:     e2fsprogs

%description
A client of Samba that holds a durable handle survives a short network break,
but not the death of its file server. Holdfast replicates the handles to a
majority of three or more machines. When a file server dies, another one gives
the client the same open file, with its lease and its byte-range locks.

Samba is not changed: smbd preloads a small library where Holdfast is enabled.

%prep

%build

%install
test -n "%{?samba_bounds}"
packaging/install "%{built}" %{buildroot}
strip %{buildroot}/usr/sbin/holdfast %{buildroot}/usr/lib/holdfast/*.so
# Mark the package as protected, so that `dnf --allowerasing` cannot remove Holdfast in order to upgrade
# Samba. `rpm --erase` can still remove the package.
install -d %{buildroot}/etc/dnf/protected.d
echo holdfast >%{buildroot}/etc/dnf/protected.d/holdfast.conf
find %{buildroot}/usr/share/man -name '*.1' -exec gzip -9n {} +
# Generate the file list from the files that `packaging/install` has installed.
find %{buildroot}/usr \( ! -type d -o -path '*/usr/*/holdfast*' \) -printf '%%y /usr/%%P\n' |
    sed -e 's|^d |%%dir |' -e 's|^f \(.*/LICENSE-\)|%%license \1|' \
        -e 's,^f \(.*/\(THIRD-PARTY\|COPYRIGHT\)-\),%%license \1,' -e 's|^f ||' >%{_topdir}/files

%check
%{buildroot}/usr/sbin/holdfast --version | grep -F %{version}

# Installing the package does not start or stop any service. systemd only reloads its units, so that the next
# restart uses the new versions.
%post
systemd-sysusers holdfast.conf || echo "the group holdfast could not be created" >&2
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || echo "systemd could not read its units again" >&2
fi

# The SELinux module is installed last, because the same transaction may also install the base policy.
%posttrans
if [ -e /etc/selinux/config ] && command -v semodule >/dev/null; then
    semodule --priority 200 --install /usr/share/holdfast/holdfast.cil &&
        restorecon -Ri /run/holdfast /var/lib/holdfast* ||
        echo "the SELinux module holdfast could not be installed" >&2
fi

%preun
if [ "$1" = 0 ]; then
    /usr/lib/holdfast/before-removal
fi

%postun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl daemon-reload || echo "systemd could not read its units again" >&2
fi
if [ "$1" = 0 ] && [ -e /etc/selinux/config ] && command -v semodule >/dev/null; then
    semodule --priority 200 --remove holdfast && restorecon -Ri /run/holdfast /var/lib/holdfast* || :
fi

%files -f %{_topdir}/files
%dir /etc/holdfast
%config(noreplace) /etc/dnf/protected.d/holdfast.conf

%changelog
* Tue Jan 05 2027 The Holdfast developers <holdfast@users.noreply.github.com> - 0.4.0-1
- Read CHANGELOG.md before the upgrade.

* Fri Jan 01 2027 The Holdfast developers <holdfast@users.noreply.github.com> - 0.3.0-1
- Read CHANGELOG.md before the upgrade.

* Thu Dec 31 2026 The Holdfast developers <holdfast@users.noreply.github.com> - 0.2.0-1
- Read CHANGELOG.md before the upgrade.

* Mon Dec 28 2026 The Holdfast developers <holdfast@users.noreply.github.com> - 0.1.0-1
- The first version. CHANGELOG.md says what it does.
