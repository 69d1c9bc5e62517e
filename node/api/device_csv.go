package api

import (
	"bytes"
	"cmp"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"gatemesh/internal/fault"
	"gatemesh/internal/textfile"
)

// These operations convert between devices and CSV. They change nothing.
var (
	ExportDevices = op[DeviceSelection, DeviceExport]("POST /v1/batch/export", staff, "Export devices as CSV",
		untimed, selectionBody, readOnly)
	// ParseDevices calls [ReadDeviceCSV], for clients that are not written in Go. Its output is the input of
	// PlanDevices.
	ParseDevices = op[CSVFile, []BatchDevice]("POST /v1/batch/parse", operators, "Read new devices from CSV",
		largeBody, readOnly)
)

// DeviceExport is the output of [ExportDevices].
type DeviceExport struct {
	CSV     string `json:"csv" multiline:"true"` // the file's text
	Devices int    `json:"devices"`              // number of devices in it
}

// CSVFile is the input of [ParseDevices].
type CSVFile struct {
	Name    string `json:"name"`                    // for errors and BatchDevice.Where
	Content []byte `json:"content" required:"true"` // the file
}

// maxCSV bounds a CSV file, in bytes.
const maxCSV = 16 << 20

// csvColumns are the columns that WriteDeviceCSV writes. ReadDeviceCSV ignores the last two.
var csvColumns = []string{
	"name", "addresses", "tags", "note", "expires", "enabled", "networks", "owner", "owner_id", "public_key", "gateway",
	"last_seen",
}

// A spreadsheet evaluates a cell that begins with one of these characters. Depending on its locale it splits the text
// at other separators than commas, so a cell may also begin after such a separator. An apostrophe makes a cell text. An
// apostrophe is itself escaped, so that the escaping can be reversed.
const cellStart, formulaStart = `(^|[;\t\r\n])`, `([ "]*[-=+@'－＝＋＠])`

var (
	formula        = regexp.MustCompile(cellStart + formulaStart)
	escapedFormula = regexp.MustCompile(cellStart + "'" + formulaStart)
)

// escapeFormulas changes the cells so that a spreadsheet shows them as text.
func escapeFormulas(cells []string) {
	for i, cell := range cells {
		cells[i] = formula.ReplaceAllString(cell, "$1'$2")
	}
}

// WriteDeviceCSV writes devices as CSV (RFC 4180) with a header line. It writes no secret, and no cell that a
// spreadsheet would evaluate. The owner is taken from the embedded Details.
func WriteDeviceCSV(w io.Writer, devices []Device) error {
	timeText := func(t *time.Time) string {
		if t == nil {
			return ""
		}
		return t.UTC().Format(time.RFC3339)
	}
	rows := [][]string{csvColumns}
	for _, d := range devices {
		details := d.Texts()
		owner := cmp.Or(d.Details.Owner, &Owner{})
		if details["standby-for"] != "" { // the row would be added as a branch of its own
			d.Networks = nil
		}
		row := []string{
			d.Name, strings.Join(d.Addresses, " "), strings.Join(d.Tags, " "), details["note"], timeText(d.Expires),
			strconv.FormatBool(d.Enabled),
			strings.ReplaceAll(JoinNetworks(d.Networks), ",", ""), owner.Name, owner.ID, d.ID, d.Gateway,
			timeText(d.LastSeen),
		}
		escapeFormulas(row)
		rows = append(rows, row)
	}
	return csv.NewWriter(w).WriteAll(rows)
}

// ReadDeviceCSV reads 1 to MaxBatch devices in the format of [WriteDeviceCSV]. The columns may be in any order, and
// only "name" is required. As spreadsheets vary, the separator may also be a semicolon or a tab, and the text may be
// UTF-16 with a byte order mark. Errors are of type [*fault.Error] unless reading fails, and name the file and line.
// The gateway checks names, addresses and details later, in PlanDevices.
func ReadDeviceCSV(r io.Reader, file string) ([]BatchDevice, error) {
	content, err := io.ReadAll(io.LimitReader(r, maxCSV+1))
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", file, err)
	}
	if len(content) > maxCSV {
		return nil, fault.Errorf(fault.Invalid, "split it", "%s is larger than %d MiB", file, maxCSV>>20)
	}
	text, err := textfile.Decode(content)
	if err != nil {
		return nil, fault.Errorf(fault.Invalid, `in a spreadsheet, choose the format "CSV UTF-8"`, "%s: %v", file, err)
	}
	lines := csv.NewReader(bytes.NewReader(text))
	first, _, _ := bytes.Cut(text, []byte("\n"))
	if i := bytes.IndexAny(first, ",;\t"); i >= 0 {
		lines.Comma = rune(first[i])
	}
	var header []string
	var all []BatchDevice
	for len(all) <= MaxBatch {
		row, err := lines.Read()
		if malformed, ok := errors.AsType[*csv.ParseError](err); ok {
			return nil, fault.Errorf(fault.Invalid,
				"no device was added; give each line as many cells as the header, and put quotes around a cell that has a comma",
				"%s:%d: %v", file, malformed.StartLine, malformed.Err)
		} else if err != nil { // io.EOF
			break
		}
		line, _ := lines.FieldPos(0)
		d := BatchDevice{Where: fmt.Sprintf("%s:%d", file, line)}
		switch {
		case header == nil:
			header, err = csvHeader(row)
		case strings.TrimSpace(strings.Join(row, "")) != "":
			err = d.readRow(header, row)
			all = append(all, d)
		}
		if bad, ok := errors.AsType[*fault.Error](err); ok {
			return nil, fault.Errorf(fault.Invalid, "no device was added; "+bad.Hint, "%s: %s", d.Where, bad.Message)
		}
	}
	switch {
	case len(all) == 0:
		return nil, fault.Errorf(fault.Invalid,
			"write a header such as name,tags,note and then one line for each device", "%s has no devices", file)
	case len(all) > MaxBatch:
		return nil, fault.Errorf(fault.Invalid, "split it", "%s has more than %d devices", file, MaxBatch)
	}
	return all, nil
}

// csvHeader returns the names of the columns. Its errors quote nothing, because a wrong file may begin with a secret.
func csvHeader(row []string) ([]string, error) {
	hint := "the first line names the columns: " + strings.Join(csvColumns, ", ")
	for i := range row {
		row[i] = strings.ToLower(strings.TrimSpace(row[i]))
		if !slices.Contains(csvColumns, row[i]) {
			return nil, fault.Errorf(fault.Invalid, hint, "column %d has an unknown heading", i+1)
		}
		if slices.Contains(row[:i], row[i]) {
			return nil, fault.Errorf(fault.Invalid, hint, "there are two columns %s", row[i])
		}
	}
	if !slices.Contains(row, "name") {
		return nil, fault.Errorf(fault.Invalid, hint, "the column name is missing")
	}
	return row, nil
}

// readRow fills in d from the cells of one line. An empty cell leaves its field unset.
func (d *BatchDevice) readRow(header, row []string) error {
	cells := map[string]string{}
	for i, cell := range row {
		cell = escapedFormula.ReplaceAllString(cell, "$1$2")
		if header[i] != "note" {
			cell = strings.TrimSpace(cell)
		}
		cells[header[i]] = cell
	}
	list := func(column string) []string { return strings.Fields(strings.ReplaceAll(cells[column], ",", " ")) }
	d.Name = cells["name"]
	d.PublicKey = cells["public_key"]
	d.Addresses = list("addresses")
	if tags := list("tags"); len(tags) > 0 {
		d.Tags = tags
	}
	if cells["note"] != "" {
		d.Note = new(cells["note"])
	}
	if cells["expires"] != "" {
		d.Expires = new(cells["expires"])
	}
	if cells["owner_id"] != "" {
		d.Owner = &Owner{ID: cells["owner_id"], Name: cells["owner"]}
	} else if cells["owner"] != "" {
		return fault.Errorf(fault.Invalid, "fill in the person's ID, or move the name to the column note",
			"an owner needs an owner_id")
	}
	switch strings.ToLower(cells["enabled"]) {
	case "", "true", "yes":
	case "false", "no":
		d.Disabled = true
	default:
		return fault.Errorf(fault.Invalid, "write true or false", "the column enabled has an invalid value")
	}
	for _, text := range list("networks") {
		var n BranchNetwork
		if n.UnmarshalText([]byte(text)) != nil {
			return fault.Errorf(fault.Invalid, "write prefixes such as 10.20.0.0/16, separated by spaces",
				"the column networks has an invalid value")
		}
		d.Networks = append(d.Networks, n)
	}
	return nil
}
