package api

// These operations add and change many devices in one request. Adding has two steps, so that the caller can put the
// complete files on its disk before any of the devices exists.
var (
	// PlanDevices checks a batch and chooses its addresses. It changes nothing.
	PlanDevices = op[DeviceBatch, DevicePlan]("POST /v1/batch/plan", operators,
		"Check many new devices and choose their addresses", untimed, largeBody)
	// AddDevices adds the batch of a plan, in order. After a failure it may be repeated, and adds the rest; the codes
	// Invalid and Exists say that this is of no use.
	AddDevices = op[DeviceBatch, None]("POST /v1/batch", operators, "Add many devices", untimed, largeBody)
	// SetDetails changes devices. If one of them is not found, it changes none.
	SetDetails = op[DetailChange, None]("PATCH /v1/batch", operators, "Change many devices", untimed, largeBody)
)

// MaxBatch is the number of devices in one batch.
const MaxBatch = 50_000

// DeviceBatch is devices to add, and what they have in common.
type DeviceBatch struct {
	Devices []BatchDevice `json:"devices"`
	Details
	File            FileOptions `json:"file,omitzero"`
	Texts           bool        `json:"texts,omitempty"`             // the plan is to have the files as text
	NoPresharedKeys bool        `json:"no_preshared_keys,omitempty"` // as in a NewDevice
	// Gateways is set by PlanDevices: a hash of the gateways and the cluster's key that the files name.
	Gateways []byte `json:"gateways,omitempty"`
}

// BatchDevice is a device in a [DeviceBatch].
type BatchDevice struct {
	Where        string   `json:"where"` // stands before an error about it: "names.txt:7"
	Name         string   `json:"name"`
	PublicKey    string   `json:"public_key"`
	Addresses    []string `json:"addresses,omitempty"`     // set by PlanDevices
	PresharedKey string   `json:"preshared_key,omitempty"` // likewise; a secret
}

// DevicePlan is a batch that is ready to be added, and its files.
type DevicePlan struct {
	Batch   DeviceBatch       `json:"batch"`
	Common  Enrolment         `json:"common"`          // without Device, PresharedKey and Backups
	Backups [][]BackupGateway `json:"backup_gateways"` // of each device
	Texts   []string          `json:"texts,omitempty"` // of each device, as Enrolment.Text, if the batch asks for them
}

// Enrolment returns that of the batch's device number i, counted from 0.
func (p DevicePlan) Enrolment(i int) Enrolment {
	e, d := p.Common, p.Batch.Devices[i]
	e.Device, e.Backups = Device{Name: d.Name, ID: d.PublicKey, Addresses: d.Addresses}, p.Backups[i]
	e.PresharedKey = d.PresharedKey
	return e
}

// DetailChange gives several devices the same details.
type DetailChange struct {
	Devices []string `json:"devices"` // refs, as for ShowDevice
	Details
	Tag   []string `json:"tag,omitempty"`   // added to the tags that each has
	Untag []string `json:"untag,omitempty"` // taken from them
	Force bool     `json:"force,omitempty"` // also if that locks the caller out
	// Networks is as in a DeviceChange, and for one device only.
	Networks []BranchNetwork `json:"networks,omitzero"`
}
