// Package history records events, traffic, and which gateway served each device when.
//
// Each gateway records only what it does and observes, and keeps copies of the other gateways' records. Any gateway can
// therefore answer a query alone, even about a gateway that is gone.
//
//	engine ─► recorder ─┬─► journal             own records, for a restart
//	events ─────────────┼─► other gateways      at once; they fetch whole day files if they miss any
//	other gateways ─────┴─► head ─► files       in memory; compacted into day files every hour
//
// A day file holds one UTC day of one gateway, with a row for each device and one for the gateway. Everything in a row only
// grows: the bytes of an interval, the end of a session record, the set of events. Merging takes the maximum, so rows form a
// CRDT, and a record may arrive twice, late, or through a third gateway.
//
// The history is kept outside the store because it is large, can afford to lose its last seconds, and must be deleted first when
// the disk fills.
package history
