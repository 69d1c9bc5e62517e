package datadir

// syncDir has nothing to do where directories cannot be opened for syncing.
var syncDir = func(string) error { return nil }
