package rpc

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"iter"
	"maps"
	"net/http"
	"net/url"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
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

// maxParameter bounds a value in a query, in bytes.
const maxParameter = 8 << 10

// decodeQuery fills the fields with the tag "query" in the struct that q points to: strings, booleans, times and
// counts.
func decodeQuery(values url.Values, q any) (err error) {
	v := reflect.ValueOf(q).Elem()
	for _, f := range reflect.VisibleFields(v.Type()) {
		name := f.Tag.Get("query")
		text := values.Get(name)
		want := ""
		if name == "" || text == "" {
			continue
		}
		switch p := v.FieldByIndex(f.Index).Addr().Interface().(type) {
		case *string:
			*p = text
			if len(text) > maxParameter {
				want = fmt.Sprintf("at most %d bytes", maxParameter)
			}
		case *bool:
			if *p, err = strconv.ParseBool(text); err != nil {
				want = "true or false"
			}
		case *int:
			if *p, err = strconv.Atoi(text); err != nil || *p < 0 {
				want = "a number from 0"
			}
		case *time.Time:
			if *p, err = time.Parse(time.RFC3339, text); err != nil {
				want = "a time such as 2006-01-02T15:04:05Z"
			}
		}
		if want != "" {
			return fault.Errorf(fault.Invalid, "give "+want, "the parameter %s is malformed", name)
		}
	}
	return nil
}

// encodeQuery is the reverse of decodeQuery.
func encodeQuery(q any) string {
	values := url.Values{}
	v := reflect.ValueOf(q)
	for _, f := range reflect.VisibleFields(v.Type()) {
		name := f.Tag.Get("query")
		field := v.FieldByIndex(f.Index)
		if name == "" || field.IsZero() {
			continue
		}
		values.Set(name, fmt.Sprint(field))
		if t, ok := field.Interface().(time.Time); ok {
			values.Set(name, t.Format(time.RFC3339Nano))
		}
	}
	return values.Encode()
}

// ServeEdit is like [Serve], for a change that may have an expectQuery. The read function returns the object's current
// state. Concurrent edits at different gateways are not detected here, and become a [api.Conflict].
func ServeEdit[In, Out, Thing any](mux *Router, o api.Op[In, Out], edit func(context.Context, string, In) (Out, error),
	read func(context.Context, string) (Thing, error),
) {
	mux.serveEdit(o.Operation,
		func(ctx context.Context, ref string, in any) (any, error) { return edit(ctx, ref, *in.(*In)) },
		func(ctx context.Context, ref string) (any, error) { return read(ctx, ref) })
}

// serveEdit is the body of [ServeEdit].
func (m *Router) serveEdit(op *api.Operation, edit untypedHandler, read func(context.Context, string) (any, error)) {
	var conditional sync.Mutex // held from the comparison to the end of the edit
	m.add(op, func(w http.ResponseWriter, r *http.Request) error {
		in, err := m.readInput(op, w, r)
		if err != nil {
			return err
		}
		if expect := r.URL.Query().Get("expect"); expect != "" {
			conditional.Lock()
			defer conditional.Unlock()
			now, err := read(r.Context(), r.PathValue("ref"))
			if err != nil {
				return err
			}
			if err := compareFields(expect, now); err != nil {
				return err
			}
		}
		out, err := callWithImpact(w, r, edit, in)
		return replyWith(w, out, err)
	})
}

// mayOmit reports whether the JSON encoding of t omits field when it is empty.
func mayOmit(t reflect.Type, field string) bool {
	return t.Kind() == reflect.Struct &&
		slices.ContainsFunc(reflect.VisibleFields(t), func(f reflect.StructField) bool {
			return strings.HasPrefix(f.Tag.Get("json"), field+",omit")
		})
}

// compareFields compares the fields in the JSON object expect with the same fields of thing. It returns an error with
// the code Stale if any differ. An omitted field counts as null.
func compareFields(expect string, thing any) error {
	var want, have map[string]any
	if len(expect) > maxParameter || json.Unmarshal([]byte(expect), &want) != nil {
		return fault.Errorf(fault.Invalid, `give a JSON object such as {"name":"laptop"}`,
			"the parameter expect is malformed")
	}
	b, err := json.Marshal(thing)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(b, &have); err != nil {
		return err
	}
	stale := fault.Errorf(fault.Stale, "look at the new value, then repeat your change if it is still right",
		"somebody else has changed it meanwhile")
	for _, field := range slices.Sorted(maps.Keys(want)) {
		current, known := have[field]
		if !known && !mayOmit(reflect.TypeOf(thing), field) {
			return fault.Errorf(fault.Invalid, "", "the parameter expect has an unknown field")
		}
		if !reflect.DeepEqual(want[field], current) {
			stale.Fields = append(stale.Fields, fault.StaleField{Field: field, Expected: want[field], Current: current})
		}
	}
	if len(stale.Fields) > 0 {
		return stale
	}
	return nil
}

// ParseSpan is like [time.ParseDuration], but also accepts days ("7d") and rejects negative durations.
func ParseSpan(text string) (time.Duration, bool) {
	if days, ok := strings.CutSuffix(text, "d"); ok {
		n, err := strconv.ParseUint(days, 10, 16)
		return time.Duration(n) * 24 * time.Hour, err == nil
	}
	d, err := time.ParseDuration(text)
	return d, err == nil && d >= 0
}
