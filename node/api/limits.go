package api

// BodyLimit bounds the JSON of a request. Bytes alone would not: the three bytes "{}," become a device.
type BodyLimit struct {
	Bytes   int64
	Objects int // what stands in braces
	Values  int // texts, numbers, true, false, null, and lists that are empty or in another list
}

// DefaultMaxBody is the size of the largest small request, in bytes.
const DefaultMaxBody = 64 << 10

// DefaultLimit applies to an operation that has no option for another.
var DefaultLimit = BodyLimit{Bytes: DefaultMaxBody, Objects: 5_000, Values: 20_000}

// configBody allows a whole configuration with more than 200,000 devices.
func configBody(op *Operation) {
	op.Limit = BodyLimit{Bytes: 128 << 20, Objects: 500_000, Values: 5_000_000}
}

// checkBody allows a viewer a configuration with about 20,000 devices.
func checkBody(op *Operation) {
	op.Limit = BodyLimit{Bytes: 8 << 20, Objects: 200_000, Values: 200_000}
}

// largeBody allows a file, or MaxBatch devices with their details.
func largeBody(op *Operation) {
	op.Limit = BodyLimit{Bytes: 128 << 20, Objects: 4 * MaxBatch, Values: 40 * MaxBatch}
}

// selectionBody allows MaxBatch names in both lists of a [DeviceSelection]. It is for operations that viewers may call,
// for which largeBody would be too generous.
func selectionBody(op *Operation) {
	op.Limit = BodyLimit{Bytes: 8 << 20, Objects: DefaultLimit.Objects, Values: 4 * MaxBatch}
}
