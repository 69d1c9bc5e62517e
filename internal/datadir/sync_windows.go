package datadir

// syncDir does nothing: Windows cannot open directories for syncing.
var syncDir = func(string) error { return nil }
