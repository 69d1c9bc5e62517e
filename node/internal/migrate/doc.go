// Package migrate converts the data directories and backups of earlier releases. The rest of the program reads only the
// current formats.
//
//	release   store  backup  state.json  history
//	eddcc650  1      1       no version  1
//	166a9dcc  2      2       1           1
//	a02a82e9  4      4       1           2
//	fd95a8e2  6      6       2           2
//	ba4a4488  7      7       3           2
//	0.1.0     7      8       4           2
//	0.2.0     7      8       4           2
//
// Each data format after the first that a cluster requires adds one to the numbers of its backups and of state.json.
//
// A store or a backup before format 6 is read into a replica in memory, which steps convert from one format to the next.
// Format 6 is converted in place. The later formats differ only in their numbers.
//
// Each gateway converts its own data, so the steps must give the same result at every gateway. A converted cell keeps
// the stamp and the sequence number of its origin, and depends on no other cell unless an eviction is involved. The
// gateways then exchange the changes that only some of them had, as they would have done before.
//
// One conversion is elsewhere, because our client needs it too: [epoch.ConvertFormat4].
package migrate
