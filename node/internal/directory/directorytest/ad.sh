#!/usr/bin/env bash
# ad.sh IP [OPTION...]: Samba as an Active Directory controller, LDAP only, in the foreground. Its ports are fixed, so it
# needs root and an address of its own, such as 127.0.0.77. The working directory has cert.pem and key.pem, and gets
# the data. Administrator@lab.test / Adm1n.pass.
set -euo pipefail
ip=$1
shift
mkdir -p run
: >empty.conf
[ -f etc/smb.conf ] || samba-tool domain provision --configfile="$PWD/empty.conf" --targetdir="$PWD" --realm=LAB.TEST \
	--domain=LAB --host-name=dc1 --host-ip="$ip" --server-role=dc --dns-backend=NONE --adminpass=Adm1n.pass \
	--option="interfaces=$ip/8" --option="bind interfaces only=yes" --option="pid directory=$PWD/run" \
	--option="ncalrpc dir=$PWD/run/ncalrpc" --option="log file=$PWD/samba.log" \
	--option="vfs objects=dfs_samba4 acl_xattr xattr_tdb"
exec samba --configfile="$PWD/etc/smb.conf" -i -M single --option="server services=ldap" "$@"
