package rpc

import (
	"cmp"
	"context"
	"iter"
	"net/http"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

// TotalHeader holds the total number of matching items, across all pages.
const TotalHeader = "Gatemesh-Total"

// ServePage is like [Serve], for a function that applies the [api.Page] itself and also returns the total number of
// matches. The items are sent as they are yielded, so a long list is never in memory as a whole.
func ServePage[Q, T any](mux *Router, o api.Op[Q, []T], f func(context.Context, Q) (iter.Seq[T], int, error)) {
	mux.add(o.Operation, func(w http.ResponseWriter, r *http.Request) error {
		q, err := mux.readInput(o.Operation, w, r)
		if err != nil {
			return err
		}
		page, total, err := f(r.Context(), *q.(*Q))
		if err != nil {
			return err
		}
		w.Header().Set(TotalHeader, strconv.Itoa(total))
		w.Header().Set("Content-Type", "application/json")
		if err := writeList(w, page); err != nil {
			if r.Context().Err() == nil {
				mux.log.Error("request", "route", o.String(), "err", err)
			}
			panic(http.ErrAbortHandler) // or the status would tell the client that the list is complete
		}
		return nil
	})
}

// replyPage is like replyWith, for one page of a list. total is the number of items on all pages.
func replyPage(w http.ResponseWriter, page any, total int, err error) error {
	if err != nil {
		return err
	}
	if reflect.ValueOf(page).IsNil() {
		page = []any{}
	}
	w.Header().Set(TotalHeader, strconv.Itoa(total))
	return replyWith(w, page, nil)
}

// SelectPage applies a Page as [Serve] does for a list. It also returns the number of matches on all pages.
func SelectPage[T any](items []T, p api.Page) (page []T, total int, err error) {
	untyped, total, err := selectPage(items, p)
	page, _ = untyped.([]T) // nil after an error
	return page, total, err
}

// selectPage searches the string fields of the items, sorts the matches by the field with the given JSON name, and
// returns one page. The items and the page are slices of the same type.
func selectPage(items any, p api.Page) (page any, total int, err error) {
	all := reflect.ValueOf(items)
	fields, words := reflect.VisibleFields(all.Type().Elem()), strings.Fields(strings.ToLower(p.Search))
	var matches []reflect.Value
	for _, item := range all.Seq2() {
		if len(words) == 0 || containsAll(searchText(item, fields), words) {
			matches = append(matches, item)
		}
	}
	if name, descending := strings.CutPrefix(p.Sort, "-"); name != "" {
		var names []string
		sortable := slices.DeleteFunc(fields, func(f reflect.StructField) bool { return comparer(f.Type) == nil })
		for _, f := range sortable {
			n, _, _ := strings.Cut(f.Tag.Get("json"), ",")
			names = append(names, n)
		}
		i := slices.Index(names, name)
		if i < 0 {
			return nil, 0, fault.Errorf(fault.Invalid, "sort by one of "+strings.Join(names, ", "),
				"this list cannot be sorted by %.40q", name)
		}
		at := sortable[i].Index
		compare := comparer(sortable[i].Type)
		slices.SortStableFunc(matches, func(a, b reflect.Value) int {
			return compare(a.FieldByIndex(at), b.FieldByIndex(at))
		})
		if descending {
			slices.Reverse(matches)
		}
	}
	from, to := p.Bounds(len(matches))
	return reflect.Append(reflect.Zero(all.Type()), matches[from:to]...).Interface(), len(matches), nil
}

func containsAll(text string, words []string) bool {
	return !slices.ContainsFunc(words, func(w string) bool { return !strings.Contains(text, w) })
}

func searchText(item reflect.Value, fields []reflect.StructField) string {
	var text strings.Builder
	for _, f := range fields {
		if f.Type.Kind() == reflect.String {
			text.WriteString(item.FieldByIndex(f.Index).String() + "\n")
		}
	}
	return strings.ToLower(text.String())
}

// comparer returns the comparison function for type t, or nil if t is not sortable.
func comparer(t reflect.Type) func(a, b reflect.Value) int {
	switch reflect.Zero(t).Interface().(type) {
	case string:
		return func(a, b reflect.Value) int { return cmp.Compare(a.String(), b.String()) }
	case int:
		return func(a, b reflect.Value) int { return cmp.Compare(a.Int(), b.Int()) }
	case float64:
		return func(a, b reflect.Value) int { return cmp.Compare(a.Float(), b.Float()) }
	case time.Time:
		return func(a, b reflect.Value) int { return a.Interface().(time.Time).Compare(b.Interface().(time.Time)) }
	}
	return nil
}
