// Where the page does the actions that a hint advises. The gateway sends them as data, beside the hint; see internal/fault.
import { may, me } from "./api"
import { settingForms } from "./setting_forms"
import type { Part } from "./types"

/** Anything with a hint. The parts in `advice` are missing if the hint advises no action. */
export interface Advised {
  hint: string
  advice?: Part[] | null
}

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
  ["device invite --renew", "Devices › Link for a new file"],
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
  ["gateway reset", ""], // always meant for another gateway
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
  ["user enable", "Users › Enable"],
  ["user password", "Users › Set password"],
  ["user recovery-codes", "Users › New recovery codes"],
  ["user reset-totp", "Users › Switch codes off"],
  ["user set", "Users"],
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

/** The label of the field that does what a flag does. Flags of `gatemesh up`, such as --key, have none. */
export const fields: Record<string, string> = {
  ca: "Certificate authority",
  cert: "Client certificate",
  endpoint: "Endpoint",
  framing: "Framing",
  from: "From",
  host: "Only from",
  "nat-address": "NAT addresses",
  scope: "Scopes",
  site: "Site",
  to: "To",
  ttl: "Valid for",
  user: "User",
  uses: "Number of gateways",
  via: "Gateways",
}

/** Reports whether a hint advises --force. */
export const offersForce = (a?: Advised) => !!a?.advice?.some(p => p.flag == "force")

/** Reports whether a hint advises a command, without further words. */
export const advises = (a: Advised, command: string) => !!a.advice?.some(p => p.command?.join(" ") == command)

/** Returns the hint with the placeholder NAME filled in. */
export const withName = (a: Advised, name: string): Advised => ({
  hint: a.hint.replaceAll("NAME", name),
  advice: a.advice?.map(p => ({
    ...p,
    text: p.text.replaceAll("NAME", name),
    command: p.command?.map(word => (word == "NAME" ? name : word)),
  })),
})

/** A placeholder such as NAME or file:PATH begins or ends with a word in capitals. */
const isPlaceholder = (word: string) => word.split(":").some(w => w == w.toUpperCase() && w != w.toLowerCase())

/**
 * Returns where the page does a command, and the command's specific arguments. The link is missing if the user may not open the view.
 * The result is undefined if the page has no such place, or if nobody is logged in.
 */
export function placeOf(command: string[]) {
  const matches = commands.filter(([words]) => (command.join(" ") + " ").startsWith(words + " "))
  let [words, path] = matches.sort((a, b) => b[0].length - a[0].length)[0] ?? ["", ""]
  if (!path || !me.peek()) return undefined
  let rest = command.slice(words.split(" ").length)
  if (words == "cluster" && settingForms[rest[1]]) {
    path += ` › ${settingForms[rest[1]].label}`
    rest = rest.slice(2)
  } else if (!path.includes("›") && !rest[0]?.startsWith("-")) {
    rest = rest.slice(1) // a subcommand
  }
  const specific = (word?: string) => !!word && !word.startsWith("-") && !isPlaceholder(word)
  const args = rest.flatMap((word, i) => {
    if (word.startsWith("--")) return specific(rest[i + 1]) ? [word.slice(2)] : []
    return specific(word) ? [word] : []
  })
  const [route, allowed] = views[path.split(" › ")[0]]
  return { path, href: allowed() ? "#/" + route : undefined, args: args.join(" ") }
}
