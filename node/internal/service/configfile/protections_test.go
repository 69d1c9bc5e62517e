package configfile

import (
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/node/api"
)

// The rules lock a device whose owner may be in a directory's group.
func TestUnknownOwnerIsAProtection(t *testing.T) {
	logins, err := model.ParseLoginRequirements("group:oidc/staff=12h")
	if err != nil {
		t.Fatal(err)
	}
	p := protections{logins: logins}
	var d model.Device
	d.OwnerID = "unknown"
	if !p.needDetail(&d, model.DetailOwner) {
		t.Error("the owner may be omitted")
	}
}

func TestUserWithANamesakeIsNotSkipped(t *testing.T) {
	var a configRequest
	a.Config.Users = []api.ConfigUser{{Name: "anna"}, {Name: "ben"}}
	a.protections.people = model.People{"1": {ID: "1", Name: "anna", Source: "oidc"}}
	if err := a.skipObjectsWithoutSecrets(api.Config{}, time.Now()); err != nil {
		t.Fatal(err)
	}
	users := a.Config.Users
	if len(users) != 1 {
		t.Fatalf("the plan gets %+v, want one user", users)
	}
	if users[0].Name != "anna" {
		t.Errorf("the plan gets %s, want anna", users[0].Name)
	}
}
