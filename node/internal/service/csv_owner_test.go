package service_test

import (
	"testing"

	"gatemesh/node/api"
)

func TestCSVNamesOwner(t *testing.T) {
	withStaff(t, func(t *testing.T, s staffed) {
		file := api.CSVFile{Content: []byte("name,owner\npc,ursula\n")}
		got := must(s.Fleet.ParseDevices(s.admin, file))[0].Owner
		if want := s.ursulas().Owner; got == nil || *got != *want {
			t.Errorf("ParseDevices gives the owner %+v, want %+v", got, want)
		}
		wantRefusal(t, errorOf(s.Fleet.ParseDevices(s.operator, file)), "no person who is entrusted to operators is called")
		file.Content = []byte("name,owner\npc,nobody\n")
		wantRefusal(t, errorOf(s.Fleet.ParseDevices(s.admin, file)), "CSV:2: owner: no person is called")
	})
}
