package api

import (
	"net/http"
	"reflect"
)

// Roles of people and of API tokens.
const (
	RoleAdmin    = "admin"    // does everything
	RoleOperator = "operator" // manages devices: the help desk
	RoleViewer   = "viewer"   // reads all but secrets and accounts
	RoleUser     = "user"     // manages their own devices
)

// Roles lists them. A person in several groups gets the first role that any of the groups has.
var Roles = []string{RoleAdmin, RoleOperator, RoleViewer, RoleUser}

// Audience is who may call an operation over HTTPS. The control socket may call all that it has.
type Audience uint8

// One bit stands for each of Roles, in their order, and the next one for callers without a login.
const (
	socketOnly Audience = 0
	admins     Audience = 1
	operators           = admins | 2
	viewers             = admins | 4
	staff               = operators | viewers
	people              = staff | 8
	Anybody             = people | 16
)

// Has reports whether it includes a role; "" is a caller without a login.
func (a Audience) Has(role string) bool {
	for i, r := range Roles {
		if r == role {
			return a&(1<<i) != 0
		}
	}
	return a == Anybody
}

// Operation describes a request.
type Operation struct {
	Method, Path string // the path begins with /v1/ and may have a {ref}
	Summary      string
	Audience     Audience
	Query        reflect.Type // a struct whose fields have the tag "query"; nil: none
	In, Out      reflect.Type // of the bodies; []byte: not JSON; nil: none, or for Out a redirect
	Paged        bool         // the answer has a TotalHeader
	Stream       bool         // the answer is one Out after another, without end
}

// Idempotent reports whether an [IdempotencyHeader] has an effect. Not so for logins and files, or where the answer has a
// secret of which only the hash may be stored.
func (op Operation) Idempotent() bool {
	secret := op.Out != nil && op.Out.Implements(reflect.TypeFor[interface{ shownOnce() }]())
	return op.Method != http.MethodGet && op.Audience != Anybody && op.In != rawBytes && op.Out != rawBytes && !secret
}

// totpSetup lists all that a caller with TOTPMissing may call.
var totpSetup = []string{"GET /v1/me", "POST /v1/me/totp", "PUT /v1/me/totp", "DELETE /v1/login"}

// rules is the authorisation table. No operation can be registered without a row.
var rules = map[string]struct {
	audience Audience
	summary  string
}{
	"GET /v1/login":                    {Anybody, "List the ways to log in"},
	"POST /v1/login":                   {Anybody, "Log in with a password"},
	"POST /v1/login/code":              {Anybody, "Log in with the code of a setup link or an invitation"},
	"GET /v1/login/oidc":               {Anybody, "Go to the OpenID provider"},
	"GET /v1/login/oidc/callback":      {Anybody, "Come back from the OpenID provider"},
	"DELETE /v1/login":                 {people, "Log out"},
	"GET /v1/me":                       {people, "Show who is asking"},
	"PUT /v1/me/password":              {people, "Change one's own password"},
	"POST /v1/me/totp":                 {people, "Make a secret for one-time codes"},
	"PUT /v1/me/totp":                  {people, "Switch one's own one-time codes on or off"},
	"POST /v1/me/recovery-codes":       {people, "Replace one's own recovery codes"},
	"GET /v1/me/devices":               {people, "List one's own devices"},
	"POST /v1/me/devices":              {people, "Add a device of one's own"},
	"DELETE /v1/me/devices/{ref}":      {people, "Remove a device of one's own; one with an expiry is disabled"},
	"GET /v1/authority":                {people, "Get the certificate of the cluster's certificate authority"},
	"GET /v1/status":                   {staff, "Show the cluster and this gateway"},
	"GET /v1/overview":                 {staff, "Say whether any one gateway may fail"},
	"GET /v1/overview/load":            {staff, "List traffic and connected devices over time"},
	"GET /v1/history":                  {staff, "Show events and traffic of the cluster, a gateway or a device"},
	"GET /v1/changes":                  {staff, "Follow what changes"},
	"GET /v1/events":                   {viewers, "Follow events"},
	"GET /v1/doctor":                   {viewers, "Run all checks"},
	"GET /v1/metrics":                  {viewers, "Get this gateway's metrics for Prometheus; also at /metrics"},
	"GET /v1/diagnostics":              {admins, "Get an archive about all gateways, for a bug report"},
	"GET /v1/devices":                  {staff, "List devices"},
	"GET /v1/devices/{ref}":            {staff, "Show a device"},
	"GET /v1/addresses":                {staff, "List the addresses of devices"},
	"POST /v1/devices":                 {operators, "Add a device"},
	"PATCH /v1/devices/{ref}":          {operators, "Change a device"},
	"DELETE /v1/devices/{ref}":         {operators, "Remove a device"},
	"POST /v1/devices/{ref}/restore":   {operators, "Undo the removal of a device"},
	"POST /v1/devices/{ref}/rekey":     {operators, "Give a device another key"},
	"POST /v1/devices/{ref}/file":      {operators, "Renew a device's file"},
	"POST /v1/batch/plan":              {operators, "Check many new devices and choose their addresses"},
	"POST /v1/batch":                   {operators, "Add many devices"},
	"PATCH /v1/batch":                  {operators, "Change many devices"},
	"GET /v1/rules":                    {staff, "List defaults, rules and expectations"},
	"PATCH /v1/rules":                  {admins, "Add or remove rules and expectations, or set defaults"},
	"GET /v1/rules/test":               {staff, "Say what decides about a flow"},
	"GET /v1/invitations":              {operators, "List invitations"},
	"POST /v1/invitations":             {operators, "Make a link with which somebody adds one device"},
	"DELETE /v1/invitations/{ref}":     {operators, "Revoke an invitation"},
	"GET /v1/enrol-keys":               {operators, "List enrol keys"},
	"POST /v1/enrol-keys":              {operators, "Create a key with which devices add themselves"},
	"DELETE /v1/enrol-keys/{ref}":      {operators, "Revoke an enrol key"},
	"GET /v1/gateways":                 {staff, "List gateways"},
	"POST /v1/gateways":                {admins, "Adopt a running gateway"},
	"POST /v1/candidates":              {admins, "Ask a gateway what it would lose by being adopted"},
	"POST /v1/adoption-code":           {admins, "Get the code with which this gateway can be adopted"},
	"PATCH /v1/gateways/{ref}":         {admins, "Change a gateway"},
	"DELETE /v1/gateways/{ref}":        {admins, "Remove a dead gateway"},
	"POST /v1/gateways/{ref}/role":     {admins, "Make a gateway active or standby"},
	"POST /v1/gateways/{ref}/evict":    {admins, "Evict a gateway"},
	"POST /v1/gateways/{ref}/admit":    {admins, "Admit a suspended gateway again"},
	"GET /v1/networks":                 {staff, "List the networks behind gateways"},
	"GET /v1/networks/{ref}":           {staff, "Show a network"},
	"POST /v1/networks":                {admins, "Add a network"},
	"PATCH /v1/networks/{ref}":         {admins, "Change a network"},
	"DELETE /v1/networks/{ref}":        {admins, "Remove a network"},
	"GET /v1/policy":                   {staff, "Show how devices are shared among gateways"},
	"PUT /v1/policy":                   {admins, "Choose the policy"},
	"PUT /v1/preferences/{ref}":        {admins, "Have the devices with a tag prefer a gateway or a site"},
	"DELETE /v1/preferences/{ref}":     {admins, "Remove the preference of a tag"},
	"GET /v1/evictions":                {viewers, "List evictions"},
	"POST /v1/drain":                   {admins, "Move a gateway's devices to others"},
	"POST /v1/reset":                   {admins, "Take this gateway out of its cluster"},
	"POST /v1/join":                    {admins, "Have this new gateway join another cluster"},
	"POST /v1/setup-link":              {socketOnly, "Make the link that sets a new cluster up"},
	"GET /v1/tokens":                   {admins, "List join tokens"},
	"POST /v1/tokens":                  {admins, "Create a join token"},
	"DELETE /v1/tokens/{ref}":          {admins, "Revoke a join token"},
	"GET /v1/key":                      {admins, "Show the cluster key"},
	"GET /v1/keys":                     {viewers, "List the cluster's keys, without secrets"},
	"POST /v1/keys/{ref}/rotate":       {admins, "Replace a key"},
	"POST /v1/keys/{ref}/retire":       {admins, "End an old WireGuard key"},
	"GET /v1/settings":                 {viewers, "List settings"},
	"PATCH /v1/settings":               {admins, "Change settings"},
	"GET /v1/dns":                      {viewers, "Show the name servers, and ask the resolvers"},
	"GET /v1/config":                   {admins, "Get devices and settings as one document"},
	"POST /v1/config":                  {admins, "Apply such a document"},
	"GET /v1/pool":                     {admins, "Get the settings for further gateways"},
	"POST /v1/import":                  {admins, "Import a WireGuard server"},
	"GET /v1/alerts":                   {staff, "List alerts"},
	"POST /v1/alerts/test":             {admins, "Send a test alert"},
	"GET /v1/alert-rules":              {staff, "List the rules for alerts"},
	"PATCH /v1/alert-rules/{ref}":      {admins, "Change such a rule"},
	"GET /v1/receivers":                {staff, "List the receivers of alerts, without secrets"},
	"POST /v1/receivers":               {admins, "Add a receiver"},
	"DELETE /v1/receivers/{ref}":       {admins, "Remove a receiver"},
	"GET /v1/silences":                 {staff, "List silences"},
	"POST /v1/silences":                {admins, "Hold alerts back for a time"},
	"DELETE /v1/silences/{ref}":        {admins, "End a silence"},
	"GET /v1/conflicts":                {viewers, "List conflicts"},
	"POST /v1/conflicts/{ref}/resolve": {admins, "Resolve a conflict"},
	"GET /v1/sync":                     {viewers, "Show how far the other gateways are"},
	"POST /v1/sync/{ref}":              {admins, "Compare all data with a gateway"},
	"GET /v1/audit":                    {viewers, "List audit records"},
	"GET /v1/audit/verify":             {viewers, "Check the audit log's hash chains"},
	"GET /v1/backup":                   {admins, "Get a backup, not encrypted"},
	"POST /v1/restore":                 {admins, "Merge such a backup into the cluster"},
	"POST /v1/backup/encrypted":        {admins, "Get a backup, encrypted with a passphrase"},
	"POST /v1/restore/encrypted":       {admins, "Merge an encrypted backup into the cluster"},
	"GET /v1/users":                    {admins, "List users"},
	"POST /v1/users":                   {admins, "Add a user"},
	"PATCH /v1/users/{ref}":            {admins, "Change a user's role, disable or enable them, or switch their one-time codes off"},
	"PUT /v1/users/{ref}/password":     {admins, "Set a user's password"},
	"POST /v1/users/{ref}/recovery":    {admins, "Replace a user's recovery codes"},
	"DELETE /v1/users/{ref}":           {admins, "Remove a user, and disable their devices"},
	"GET /v1/logins":                   {admins, "List who is logged in"},
	"DELETE /v1/logins/{ref}":          {admins, "End a login"},
	"GET /v1/api-tokens":               {admins, "List API tokens"},
	"POST /v1/api-tokens":              {admins, "Create an API token"},
	"DELETE /v1/api-tokens/{ref}":      {admins, "Revoke an API token"},
	"GET /v1/directory":                {admins, "Show the LDAP server and the OpenID provider, without secrets"},
	"PUT /v1/directory":                {admins, "Set them"},
	"POST /v1/directory/test":          {admins, "Try such settings"},
}
