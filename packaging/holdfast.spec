# One package for RHEL, Fedora and SUSE, so it uses no macro of a distribution. `packaging/release` builds it
# in the root of the sources, from compiled programs. It defines `built` and `samba_bounds`.

%global debug_package %{nil}
%global _build_id_links none
# Only smbd loads the library, by its path.
%global __provides_exclude_from ^/usr/lib/holdfast/

Name:           holdfast
Version:        0.2.0
Release:        1
Summary:        Durable SMB handles that survive the death of their file server
License:        MIT OR Apache-2.0
Group:          System Environment/Daemons
URL:            https://github.com/holdfast/holdfast
%{?samba_bounds:Requires: %{samba_bounds}}
Requires(post): /usr/bin/systemd-sysusers
# `ip` adds public addresses.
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
# Otherwise `dnf --allowerasing` removes Holdfast to upgrade Samba. `rpm --erase` still removes it.
install -d %{buildroot}/etc/dnf/protected.d
echo holdfast >%{buildroot}/etc/dnf/protected.d/holdfast.conf
find %{buildroot}/usr/share/man -name '*.1' -exec gzip -9n {} +
# The list of files is that of `packaging/install`.
find %{buildroot}/usr \( ! -type d -o -path '*/usr/*/holdfast*' \) -printf '%%y /usr/%%P\n' |
    sed -e 's|^d |%%dir |' -e 's|^f \(.*/LICENSE-\)|%%license \1|' -e 's|^f ||' >%{_topdir}/files

%check
%{buildroot}/usr/sbin/holdfast --version | grep -F %{version}

# Starts and ends nothing. The next restart of a service has to use the new units.
%post
systemd-sysusers holdfast.conf || echo "the group holdfast could not be created" >&2
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || echo "systemd could not read its units again" >&2
fi

# After the transaction, which may also install the policy.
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
* Thu Dec 31 2026 The Holdfast developers <holdfast@users.noreply.github.com> - 0.2.0-1
- Read CHANGELOG.md before the upgrade.

* Mon Dec 28 2026 The Holdfast developers <holdfast@users.noreply.github.com> - 0.1.0-1
- The first version. CHANGELOG.md says what it does.
