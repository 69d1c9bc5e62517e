package example

import (
	"cmp"
	renamed "cmp"
)

type fault struct{}

func (*fault) Error() string { return "fault" }

func Or[T any](values ...T) T { return values[0] }

func refused(f func() error, all []error, a, b *fault) {
	_ = cmp.Or(f(), f())      // want "cmp.Or on errors"
	_ = cmp.Or(all...)        // want "cmp.Or on errors"
	_ = cmp.Or[error](f(), a) // want "cmp.Or on errors"
	_ = cmp.Or(a, b)          // want "cmp.Or on errors"
	_ = renamed.Or(f(), f())  // want "cmp.Or on errors"
	_ = cmp.Or[error]         // want "cmp.Or on errors"
}

func accepted(err error, name string) {
	_ = cmp.Or(name, "default")
	_ = cmp.Or(name, err.Error())
	_ = cmp.Or(cmp.Compare(1, 2), 3)
	_ = Or(err, err)
}
