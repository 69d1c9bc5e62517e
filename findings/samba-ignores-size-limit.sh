#!/usr/bin/env bash
# Samba 4.17.12 as an Active Directory controller ignores the size limit of an LDAP search (RFC 4511, section 4.5.1.4).
# Asked for at most one of the five accounts of a new domain, it sends all, and reports success instead of result 4
# (sizeLimitExceeded). A client that asks for one entry to learn whether a name is ambiguous has to count.
# Needs Debian 12 and root, for namespaces and chroot.
set -euo pipefail
seen='limit 0: result: 0 Success, 5 found
limit 1: result: 0 Success, 5 found'

dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mkdir -p debs/partial root/{dev,proc,tmp,etc}
# With an empty list of installed packages, apt fetches all that they depend on.
apt-get -qq -o APT::Sandbox::User=root -o Dir::State::status=/dev/null -o Dir::Cache::archives="$dir/debs" \
	-o Dir::Cache::pkgcache= -o Debug::NoLocking=1 install --download-only --no-install-recommends \
	{samba,samba-ad-provision,samba-dsdb-modules,samba-vfs-modules}=2:4.17.12+dfsg-0+deb12u4 ldap-utils=2.5.13+dfsg-5 >/dev/null
for deb in debs/*.deb; do dpkg -x "$deb" root; done
cp /etc/passwd /etc/group root/etc
cat >run <<'SH'
ip link set lo up
mount --rbind /dev root/dev
mount -t proc none root/proc
chroot root samba-tool domain provision --realm=LAB.TEST --domain=LAB --host-name=dc1 --host-ip=127.0.0.1 --server-role=dc \
	--dns-backend=NONE --adminpass=Adm1n.pass --option="vfs objects=dfs_samba4 acl_xattr xattr_tdb" >log 2>&1 || { cat log >&2; exit 1; }
mkdir -p root/run/samba
chroot root samba -i -M single --option="server services=ldap" >log 2>&1 </dev/null &
search() {
	LDAPTLS_REQCERT=never chroot root ldapsearch -x -H ldaps://127.0.0.1 -D Administrator@lab.test -w Adm1n.pass \
		-b dc=lab,dc=test -z "$1" '(objectClass=user)' 1.1
}
for _ in $(seq 120); do search 0 >/dev/null 2>&1 && break || sleep 1; done
for limit in 0 1; do
	answer=$(search $limit || true)
	echo "limit $limit: $(grep ^result: <<<"$answer"), $(grep -c ^dn: <<<"$answer") found"
done
SH
got=$(unshare --net --mount --pid --kill-child bash -e run)
echo "$got"
[ "$got" = "$seen" ]
