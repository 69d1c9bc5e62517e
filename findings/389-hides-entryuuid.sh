#!/usr/bin/env bash
# 389 Directory Server 2.3.1 gives a new entry an entryUUID (RFC 4530), but the access rules of its own sample tree do not let an
# ordinary account read that attribute or search by it. No error says so: a filter with (entryUUID=*) just finds nobody.
# The older nsUniqueId is readable. A client that tells people apart by entryUUID, as it can with OpenLDAP, needs a second attribute.
# Needs Debian 12 and root, for namespaces and chroot.
set -euo pipefail
seen='Directory Manager, (entryUUID=*): 1 found
Directory Manager, (nsUniqueId=*): 1 found
alice, (entryUUID=*): 0 found
alice, (nsUniqueId=*): 1 found'

dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mkdir -p debs/partial root/{dev,proc,tmp,etc,run/lock}
# With an empty list of installed packages, apt fetches all that they depend on.
apt-get -qq -o APT::Sandbox::User=root -o Dir::State::status=/dev/null -o Dir::Cache::archives="$dir/debs" \
	-o Dir::Cache::pkgcache= -o Debug::NoLocking=1 install --download-only --no-install-recommends \
	389-ds-base=2.3.1+dfsg1-1+deb12u1 ldap-utils=2.5.13+dfsg-5 dash coreutils >/dev/null
for deb in debs/*.deb; do dpkg -x "$deb" root; done
echo root:x:0:0::/:/bin/sh >root/etc/passwd
echo root:x:0: >root/etc/group
echo 127.0.0.1 localhost >root/etc/hosts
sed -i 's/^with_systemd.*/with_systemd = 0/' root/usr/share/dirsrv/inf/defaults.inf
cat >root/instance.inf <<'INF'
[general]
full_machine_name = localhost
strict_host_checking = False
selinux = False
systemd = False
[slapd]
instance_name = lab
user = root
group = root
root_password = Adm1n.pass
self_sign_cert = False
[backend-userroot]
suffix = dc=lab,dc=test
sample_entries = yes
INF
cat >run <<'SH'
ip link set lo up
mount --rbind /dev root/dev
mount -t tmpfs none root/dev/shm
mount -t proc none root/proc
chroot root dscreate from-file /instance.inf >log 2>&1 || { cat log >&2; exit 1; }
user=uid=alice,ou=people,dc=lab,dc=test
printf 'dn: %s\nobjectClass: account\nobjectClass: simpleSecurityObject\nobjectClass: posixAccount\n%b\n' $user \
	'uid: alice\ncn: alice\nuidNumber: 2000\ngidNumber: 2000\nhomeDirectory: /\nuserPassword: Adm1n.pass' |
	chroot root ldapadd -x -H ldap://127.0.0.1 -D 'cn=Directory Manager' -w Adm1n.pass >/dev/null
for account in 'cn=Directory Manager' $user; do
	for attribute in entryUUID nsUniqueId; do
		answer=$(chroot root ldapsearch -x -H ldap://127.0.0.1 -D "$account" -w Adm1n.pass -b dc=lab,dc=test "(&(uid=alice)($attribute=*))" 1.1)
		name=${account#*=}
		echo "${name%%,*}, ($attribute=*): $(grep -c ^dn: <<<"$answer") found"
	done
done
SH
got=$(unshare --net --mount --pid --kill-child bash -e run)
echo "$got"
[ "$got" = "$seen" ]
