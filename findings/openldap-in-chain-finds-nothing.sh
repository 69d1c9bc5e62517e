#!/usr/bin/env bash
# OpenLDAP 2.5.13 answers a search with Active Directory's matching rule for nested groups (1.2.840.113556.1.4.1941)
# with success and no entries, even for a direct member, and likewise the negation of that filter. Nothing says that it
# does not know the rule, so a filter that was copied from an Active Directory looks like a person without groups.
# Needs Debian 12.
set -euo pipefail
seen='(member=cn=alice,dc=test): result: 0 Success, 1 found
(member:1.2.840.113556.1.4.1941:=cn=alice,dc=test): result: 0 Success, 0 found
(!(member:1.2.840.113556.1.4.1941:=cn=alice,dc=test)): result: 0 Success, 0 found'

dir=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$dir"' EXIT
cd "$dir"
apt-get -qq -o APT::Sandbox::User=root download {slapd,ldap-utils,libldap-2.5-0}=2.5.13+dfsg-5 \
	libltdl7 libodbc2 libwrap0 libsasl2-2
for deb in *.deb; do dpkg -x "$deb" .; done
PATH=$dir/usr/bin:$dir/usr/sbin:$PATH
LD_LIBRARY_PATH=$(echo "$dir"/usr/lib/*-linux-gnu)
export LD_LIBRARY_PATH
mkdir db
cat >slapd.conf <<CONF
include $dir/etc/ldap/schema/core.schema
modulepath $dir/usr/lib/ldap
moduleload back_mdb
database mdb
directory $dir/db
suffix dc=test
CONF
slapd -T add -f slapd.conf <<'LDIF'
dn: dc=test
objectClass: organization
objectClass: dcObject
o: test

dn: cn=alice,dc=test
objectClass: person
sn: A

dn: cn=staff,dc=test
objectClass: groupOfNames
member: cn=alice,dc=test
LDIF
url=ldapi://${dir//\//%2F}%2Fsocket
slapd -d 0 -f slapd.conf -h "$url" &
for _ in $(seq 100); do ldapwhoami -x -H "$url" >/dev/null 2>&1 && break || sleep 0.1; done
chain=member:1.2.840.113556.1.4.1941:=cn=alice,dc=test
got=$(for filter in "(member=cn=alice,dc=test)" "($chain)" "(!($chain))"; do
	answer=$(ldapsearch -x -H "$url" -b dc=test "$filter" 1.1)
	echo "$filter: $(grep ^result: <<<"$answer"), $(grep -c ^dn: <<<"$answer") found"
done)
echo "$got"
[ "$got" = "$seen" ]
