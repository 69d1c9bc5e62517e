// Rewords the gateway's messages for the page. They are written for the command line, and may quote errors of the Go library.
// TestPageRewordsHints in ../wording_test.go fails if a message names a command or flag that this file does not list.
import { may, me } from "./api"
import { settingForms } from "./setting_forms"

/**
 * Where the page does what a command does: the command's first words, and the path through the navigation. The longest match
 * applies. The path is empty if only the command line can do it.
 */
const commands: [words: string, path: string][] = [
  ["alert", "Alerts"],
  ["alert receiver", "Receivers"],
  ["alert receiver add", "Receivers › Add receiver"],
  ["alert receiver remove", "Receivers › Remove"],
  ["alert rule", "Alert rules"],
  ["alert test", "Receivers › Send a test"],
  ["api-token", "API tokens"],
  ["audit", "Audit log"],
  ["backup", "Backups"],
  ["cluster", "Settings"],
  ["cluster certificate", "Account › Download certificate"],
  ["cluster conflicts", "Conflicts"],
  ["cluster diagnostics", "Health › Collect diagnostics"],
  ["cluster sync", "Health"],
  ["config", ""],
  ["connect", ""],
  ["device", "Devices"],
  ["device add", "Devices › Add device"],
  ["device approve", "Devices › Approve"],
  ["device disable", "Devices › Disable"],
  ["device enable", "Devices › Enable"],
  ["device file", "Devices › Renew file"],
  ["device invitations", "Invitations"],
  ["device rekey", "Devices › New key"],
  ["device reset-clock", "Devices › Accept its clock"],
  ["device restore", "Removed devices"],
  ["device restore --list", "Removed devices"],
  ["device set", "Devices › Edit"],
  ["directory", "Directory"],
  ["dns", ""],
  ["dns set", "Settings › DNS"],
  ["doctor", "Health › Run checks"],
  ["drain", "Gateways › Drain"],
  ["drain --undo", "Gateways › Resume"],
  ["enrol-key", "Enrol keys"],
  ["gateway", "Gateways"],
  ["gateway add", "Gateways › Add gateway"],
  ["gateway admit", "Gateways › Admit"],
  ["gateway adoption-code", ""],
  ["gateway config", ""],
  ["gateway evict", "Gateways › Evict"],
  ["gateway metrics", ""],
  ["gateway policy", "Settings › Distribution of devices"],
  ["gateway remove", "Gateways › Remove"],
  ["gateway reset", "Gateways › Reset"],
  ["gateway set", "Gateways › Edit"],
  ["history", "History"],
  ["history flows", "Flow log"],
  ["import", ""],
  ["key", "Keys"],
  ["key retire", "Keys › Retire"],
  ["key rotate", "Keys › Replace"],
  ["key show", "Keys › Show key"],
  ["network", "Networks"],
  ["network add", "Networks › Add network"],
  ["network set", "Networks › Edit"],
  ["restore", ""],
  ["rule", "Access rules"],
  ["rule allow", "Access rules › Add rule"],
  ["rule default", "Access rules › Change defaults"],
  ["rule remove", "Access rules › Remove"],
  ["status", "Overview"],
  ["token", "Gateways"],
  ["token create", "Gateways › Add gateway"],
  ["up", ""],
  ["user", "Users"],
  ["user add", "Users › Add user"],
  ["user add-group", "Users › Change groups"],
  ["user enable", "Users › Enable"],
  ["user password", "Users › Set password"],
  ["user recovery-codes", "Users › New recovery codes"],
  ["user reset-totp", "Users › Switch codes off"],
  ["user setup-link", ""],
]

/** The route of each view that a path begins with, and who may open the view. */
const views: Record<string, [route: string, allowed: () => boolean]> = {
  "Access rules": ["rules", may.watch],
  Account: ["account", () => true],
  "Alert rules": ["alerts/rules", may.watch],
  Alerts: ["alerts", may.watch],
  "API tokens": ["settings/tokens", may.administer],
  "Audit log": ["audit", may.view],
  Backups: ["backups", may.administer],
  Conflicts: ["settings/conflicts", may.view],
  Devices: ["devices", may.watch],
  Directory: ["settings/directory", may.administer],
  "Enrol keys": ["enrol-keys", may.operate],
  "Flow log": ["flows", may.watch],
  Gateways: ["gateways", may.view],
  Health: ["settings/health", may.view],
  History: ["history", may.watch],
  Invitations: ["invitations", may.operate],
  Keys: ["settings/keys", may.view],
  Networks: ["networks", may.watch],
  Overview: ["", may.watch],
  Receivers: ["alerts/receivers", may.watch],
  "Removed devices": ["removed", may.watch],
  Settings: ["settings", may.view],
  Users: ["users", may.administer],
}

/** The page's words for flags that stand outside a command, in the order of replacement. Flags of `gatemesh up` remain. */
const flags: [phrase: string, words: string][] = [
  [" or `--networks deny`", ""],
  ["; `network remove` and `config apply` also take --force", ""],
  ["--from anna --to", "from anna to"],
  ["--from and --to", "the sender and the recipients"],
  ["ports in --to", "ports in the destination"],
  ["with --cert and its unencrypted key with --key", "and its unencrypted key"],
  ["use --cert and --key to give", "give"],
  [" with --cert and --key", ""],
  ["use --cert and --key to give", "give"],
  [" with --secret", ""],
  ["--user and --secret", "the user and the password"],
  ["with --ca", "under “Certificate authority”"],
  ["with --scope", "under “Scopes”"],
  ["--ca", "“Certificate authority”"],
  ["--framing", "framing"],
  ["--category", "the category"],
  ["use --masquerade", "let its servers see the gateway's address"],
  ["or --nat-address none", "or remove its NAT addresses"],
  ["use --via to list", "select"],
  ["list only current members in --via", "select only current members"],
  ["--allowed-ips", "“Routed through the tunnel”"],
  ["--ipv4-only", "“IPv4 only”"],
  ["--endpoint", "“Endpoint”"],
  ["--mtu is", "the MTU is"],
  ["without --mtu", "without their own MTU"],
  ["--dns:", "DNS:"],
  ["use --ttl", "use a duration"],
  ["use --uses", "allow a number of uses from"],
  ["give --host a", "give a"],
  ["add --signing-key file:PATH", "make the change on the command line, with the key's file"],
  ["omit --since", "give no time"],
  ["add the receiver with smtp://", "use smtp://"],
]

/** Errors of the Go library, and what they mean. */
const goErrors: [RegExp, string][] = [
  [/\b(Get|Post|Put|Patch|Head) "[^"]*": |LDAP Result Code \d+ "Network Error": /g, ""],
  [/\b(dial|read|write) (tcp|udp|ip)[46]?( \S+)?: (\b(connect|read|write|sendto|recvfrom): )?/g, ""],
  [/\bdial failed: /g, ""],
  [/\blookup (\S+?)( on \S+)?: no such host/g, "the name $1 was not found"],
  [/\blookup (\S+?)( on \S+)?: [^;]*/g, "the name $1 could not be looked up"],
  [/\b(context deadline exceeded|i\/o timeout)( \(Client\.Timeout[^)]*\))?/g, "no answer in time"],
  [/\bcontext canceled/g, "the request was cancelled"],
  [/\b(unexpected )?EOF\b|connection reset by peer|broken pipe|use of closed network connection/g, "the connection was closed"],
  [/\bconnection refused/g, "the connection was refused"],
  [/\b(netip\.)?Parse(Prefix|AddrPort|Addr)\(("[^"]*")\): [^;]*/g, "$3 is not a valid address or prefix"],
  [/\bstrconv\.\w+: parsing ("[^"]*"): [^;]*/g, "$1 is not a valid number"],
  [/(^|[\s(])((remote error: )?(tls|x509|http|net\/http|json|oidc|oauth2): )+/g, "$1"], // not the end of a name, such as gw-tls
]

/** Replaces errors of the Go library in a message. */
export const withoutGoErrors = (text: string) => goErrors.reduce((text, [pattern, words]) => text.replace(pattern, words), text)

/** Replaces --force in a hint by the label of the button that does the same. */
export const withForceButton = (hint: string, label: string) =>
  hint.replace(/\b(add|use) --force/g, "choose --force").replaceAll("--force", `“${label}”`)

/** A part of a message: text, code, or a path through the navigation with an optional link. */
export type Part = { text: string; kind: "text" | "code" | "path"; href?: string }

/** Returns the page's equivalent of a command, followed by its specific arguments. The result is empty if there is none. */
function pathFor(command: string, elsewhere: boolean): Part[] {
  const matches = commands.filter(([words]) => (command + " ").startsWith(`gatemesh ${words} `))
  let [words, path] = matches.sort((a, b) => b[0].length - a[0].length)[0] ?? ["", ""]
  if (!path) return []
  let rest = command.split(" ").slice(1 + words.split(" ").length)
  if (words == "cluster" && settingForms[rest[1]]) [path, rest] = [`${path} › ${settingForms[rest[1]].label}`, rest.slice(2)]
  else if (!path.includes("›") && !rest[0]?.startsWith("-")) rest = rest.slice(1) // a subcommand
  const specific = (word?: string) => !!word && !word.startsWith("-") && !/^(file:)?[A-Z]+\b/.test(word)
  const args = rest.filter((word, i) => specific(word.startsWith("--") ? rest[i + 1] : word)).map(word => word.replace(/^--/, ""))
  const [route, allowed] = views[path.split(" › ")[0]]
  return [
    { text: path, kind: "path", href: allowed() && !elsewhere ? "#/" + route : undefined },
    { text: args.length ? ` (${args.join(" ")})` : "", kind: "text" },
  ]
}

/** Splits a message into parts, in the page's words. Commands remain for somebody who cannot log in. */
export function reword(message: string): Part[] {
  const replace = (text: string, [phrase, words]: string[]) => text.replace(new RegExp(phrase + "(?![\\w-])", "g"), words)
  const pieces = withoutGoErrors(message).split(/(`gatemesh [^`]*`)/)
  const paths = pieces.map((piece, i) =>
    i % 2 && me.peek() ? pathFor(piece.slice(1, -1), /^[^;]*\b(there|on it|at (a|that|the)) ?\b/.test(pieces[i + 1])) : [],
  )
  return pieces.flatMap((piece, i): Part[] => {
    if (paths[i].length) return paths[i]
    if (i % 2 == 0) piece = flags.reduce(replace, piece)
    if (paths[i + 1]?.length) piece = piece.replace(/\b([Rr]un|[Ww]rite) $/, verb => (verb < "a" ? "Use " : "use "))
    if (paths[i - 1]?.length) piece = piece.replace(/^ prints\b/, " shows")
    return piece.split("`").map((text, i) => ({ text, kind: i % 2 ? "code" : "text" }))
  })
}
