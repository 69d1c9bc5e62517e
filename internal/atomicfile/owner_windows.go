package atomicfile

import "os"

// keepOwner does nothing: on Windows a new file inherits its access list from the directory.
func keepOwner(*os.File, string) {}
