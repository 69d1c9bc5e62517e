package api

// These operations add and change many devices in one request. Adding takes two steps, so that the caller can write the
// configuration files to disk before any of the devices exists.
var (
	// PlanDevices checks a batch and chooses its addresses. It changes nothing.
	PlanDevices = op[DeviceBatch, DevicePlan]("POST /v1/batch/plan", operators,
		"Check many new devices and choose their addresses", untimed, largeBody)
	// AddDevices adds the devices of a plan, in order. After a failure, repeating it adds the rest, unless the error code was
	// Invalid or Exists.
	AddDevices = op[DeviceBatch, None]("POST /v1/batch", operators, "Add many devices", untimed, largeBody)
	// SetDetails changes devices. If one of them is not found, it changes none.
	SetDetails = op[DetailChange, None]("PATCH /v1/batch", operators, "Change many devices", untimed, largeBody)
)

// MaxBatch is the maximum number of devices in one batch.
const MaxBatch = 50_000

// DeviceBatch lists devices to add, with their common settings.
type DeviceBatch struct {
	Devices []BatchDevice `json:"devices"`
	Details
	File            FileOptions `json:"file,omitzero"`
	Texts           bool        `json:"texts,omitempty"`             // request DevicePlan.Texts
	NoPresharedKeys bool        `json:"no_preshared_keys,omitempty"` // as in a NewDevice
	// Gateways is set by PlanDevices. It is a hash of the gateways and the cluster's public key in the configuration files.
	Gateways []byte `json:"gateways,omitempty"`
}

// BatchDevice is a device in a [DeviceBatch].
type BatchDevice struct {
	Where        string   `json:"where"` // prefix for errors, such as "names.txt:7"
	Name         string   `json:"name"`
	PublicKey    string   `json:"public_key"`
	Addresses    []string `json:"addresses,omitempty"`     // set by PlanDevices
	PresharedKey string   `json:"preshared_key,omitempty"` // set by PlanDevices; a secret
}

// DevicePlan is a batch that is ready to be added, with the data for its configuration files.
type DevicePlan struct {
	Batch   DeviceBatch       `json:"batch"`
	Common  Enrolment         `json:"common"`          // without Device, PresharedKey and Backups
	Backups [][]BackupGateway `json:"backup_gateways"` // per device
	Texts   []string          `json:"texts,omitempty"` // Enrolment.Text per device, if DeviceBatch.Texts is set
}

// Enrolment returns the Enrolment of the batch's device at index i.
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
	Tag   []string `json:"tag,omitempty"`   // tags to add to each device
	Untag []string `json:"untag,omitempty"` // tags to remove from each device
	Force bool     `json:"force,omitempty"` // even if that locks the caller out
	// Networks is as in a DeviceChange, and for one device only.
	Networks []BranchNetwork `json:"networks,omitzero"`
}
