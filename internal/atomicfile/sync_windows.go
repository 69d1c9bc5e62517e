package atomicfile

// SyncDir does nothing: Windows cannot open directories for syncing.
var SyncDir = func(string) error { return nil }
