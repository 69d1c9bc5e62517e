// Package history keeps what has happened: events, which gateway served a device when, and traffic.
//
// A gateway records only what it does and sees, and has copies of what all others record. So any gateway answers alone, also
// about one that is gone.
//
//	engine ─► recorder ─┬─► journal             own records, for a restart
//	events ─────────────┼─► other gateways      at once; what they miss they fetch as whole blocks
//	other gateways ─────┴─► head ─► blocks      in memory; folded into files every hour
//
// A block is one day (UTC) of one gateway. It has a row for each device, and one for the gateway. All in a row only grows: the
// bytes of a step, the end of a stay, the set of events. Merging takes the maximum, so rows form a CRDT, and a record may
// arrive twice, late, or by way of a third gateway.
//
// The history is not in the store, because it is large, loses nothing important with its last seconds, and must be the first
// to go when the disk fills.
package history
