package rules

import (
	"testing"

	"gatemesh/node/api"
)

func TestFindGroupIgnoresNameThatImitatesDN(t *testing.T) {
	const want = "ldap/cn=ops,dc=example"
	imitation := DescribeGroup(`ldap/cn=cn=ops\,dc=example,ou=teams,dc=example`)
	if got, err := FindGroup([]api.Group{imitation}, want); got != want || err != nil {
		t.Errorf("FindGroup = %q, %v; want %q", got, err, want)
	}
}
