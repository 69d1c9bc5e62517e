package change

import (
	"crypto/sha256"
	"encoding/json"

	"gatemesh/cluster"
)

// The sections of the configuration that decide flows, for [cluster.Job.Sections]. These names are stored.
const (
	SectionSettings = "settings"
	SectionNetworks = "networks"
	SectionUsers    = "users"
	SectionDevices  = "devices"
	SectionSets     = "sets"
	SectionRules    = "rules"
)

// NewJob returns a job for [cluster.Writer.AsJob]. A later job repeats it if its request has the same JSON. The request must
// be plain data, and must hold no secret, because its digest is stored.
func NewJob(name string, request any, sections ...string) cluster.Job {
	text, _ := json.Marshal(request) // plain data cannot fail
	digest := sha256.Sum256(text)
	return cluster.Job{Name: name, Request: digest[:], Sections: sections}
}
