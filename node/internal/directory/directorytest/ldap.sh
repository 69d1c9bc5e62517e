#!/usr/bin/env bash
# ldap.sh PORT TLS-PORT: OpenLDAP on 127.0.0.1, in the foreground, with the overlays memberof and ppolicy.
# The working directory has cert.pem and key.pem, and gets the data. cn=admin,dc=lab,dc=test / Adm1n.pass.
# An account called "limited" cannot read entryUUID, as in 389 Directory Server.
set -euo pipefail
mkdir db
printf 'include /etc/ldap/schema/%s.schema\n' core cosine inetorgperson >slapd.conf
cat >>slapd.conf <<CONF
attributetype ( 2.16.840.1.113730.3.1.542 NAME 'nsUniqueId' EQUALITY caseIgnoreMatch SYNTAX 1.3.6.1.4.1.1466.115.121.1.15 )
modulepath /usr/lib/ldap
moduleload back_mdb
moduleload memberof
moduleload ppolicy
TLSCertificateFile $PWD/cert.pem
TLSCertificateKeyFile $PWD/key.pem
database mdb
dbnosync
directory $PWD/db
suffix dc=lab,dc=test
rootdn cn=admin,dc=lab,dc=test
rootpw Adm1n.pass
access to attrs=userPassword by anonymous auth
access to attrs=entryUUID by dn.exact=cn=limited,cn=users,dc=lab,dc=test none by users read
access to * by users read
overlay memberof
overlay ppolicy
ppolicy_default cn=policy,dc=lab,dc=test
CONF
slapadd -f slapd.conf <<LDIF
dn: dc=lab,dc=test
objectClass: domain
dc: lab

dn: cn=users,dc=lab,dc=test
objectClass: device
cn: users

dn: cn=policy,dc=lab,dc=test
objectClass: device
objectClass: pwdPolicy
cn: policy
pwdAttribute: userPassword
pwdLockout: TRUE
pwdMaxFailure: 20
LDIF
exec slapd -d 0 -f slapd.conf -h "ldap://127.0.0.1:$1 ldaps://127.0.0.1:$2"
