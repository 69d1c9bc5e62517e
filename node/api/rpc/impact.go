package rpc

import (
	"encoding/json"
	"net/http"

	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

const (
	// confirmHeader, with any value, sets [api.Impact.Confirm].
	confirmHeader = "Gatemesh-Confirm"
	// impactHeader holds [api.Impact.Warnings] in JSON.
	impactHeader = "Gatemesh-Impact"
)

// callWithImpact calls an operation, and adds its warnings to the header of the response.
func callWithImpact(w http.ResponseWriter, r *http.Request, f untypedHandler, in any) (any, error) {
	impact := api.Impact{Confirm: r.Header.Get(confirmHeader) != ""}
	out, err := f(api.WithImpact(r.Context(), &impact), r.PathValue("ref"), in)
	if len(impact.Warnings) > 0 && (err == nil || fault.CodeOf(err) == fault.NeedsConfirmation) {
		text, _ := json.Marshal(impact.Warnings) // cannot fail for strings
		w.Header().Set(impactHeader, string(text))
	}
	return out, err
}

// parseImpact returns the warnings of a response; none if the header is missing or malformed.
func parseImpact(h http.Header) (warnings []api.ImpactWarning) {
	if json.Unmarshal([]byte(h.Get(impactHeader)), &warnings) != nil {
		return nil
	}
	joinLines(&warnings)
	return warnings
}
