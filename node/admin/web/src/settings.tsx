// The pages under Settings, and the cluster settings page.
import type { FunctionComponent } from "preact"
import { call, may, urlOf } from "./api"
import { Audit } from "./audit"
import { Backup } from "./backup"
import { Conflicts } from "./conflicts"
import { DirectoryPage } from "./directory"
import { confirm, expecting, Field, Select } from "./form"
import { capital } from "./format"
import { Health } from "./health"
import { Keys } from "./keys"
import { overview, useRead } from "./live"
import { route } from "./route"
import type { Setting } from "./types"
import { Card, Loaded, Note, Said, useTitle } from "./ui"
import { APITokens, Users } from "./users"

const pages: [to: string, label: string, page: FunctionComponent, allowed: () => boolean][] = [
  ["cluster", "Cluster", Cluster, may.view],
  ["users", "Users", Users, may.administer],
  ["directory", "Directory", DirectoryPage, may.administer],
  ["tokens", "API tokens", APITokens, may.administer],
  ["keys", "Keys", Keys, may.view],
  ["backup", "Backup", Backup, may.administer],
  ["conflicts", "Conflicts", Conflicts, may.view],
  ["audit", "Audit log", Audit, may.view],
  ["health", "Health", Health, may.view],
]

export function Settings() {
  const allowed = pages.filter(p => p[3]()),
    conflicts = overview.value.data?.conflicts
  const [current, title, Page] = allowed.find(p => p[0] == route.value[1]) ?? allowed[0]
  useTitle(title + " · Settings")
  return (
    <>
      <header class="heading">
        <div>
          <h1>Settings</h1>
          <p>They apply to all gateways.</p>
        </div>
      </header>
      <nav class="tabs" aria-label="Settings">
        {allowed.map(([to, label]) => (
          <a href={"#/settings/" + to} aria-current={to == current ? "page" : undefined}>
            {label}
            {to == "conflicts" && conflicts ? <i class="warn">{conflicts}</i> : null}
          </a>
        ))}
      </nav>
      <div class="stack">
        <Page />
      </div>
    </>
  )
}

/** Labels, choices and warnings for settings. A setting that is not listed is shown by its name. */
const known: Record<string, { label: string; choices?: string[]; warning?: string }> = {
  pool: { label: "Address pool" },
  "device-allowed-ips": { label: "Routed through the tunnel" },
  "branch-summary": { label: "Range of all branches" },
  "device-dns": { label: "DNS" },
  "device-mtu": { label: "MTU of devices" },
  "client-balancers": { label: "Balancers of clients" },
  "load-balancer": { label: "Load balancer", choices: ["", "health-checked", "unchecked", "absent"] },
  "gateway-mtu": { label: "MTU of gateways" },
  "gateway-nat": { label: "NAT in front of gateways", choices: ["", "one-to-one", "absent"] },
  "gateway-port": {
    label: "UDP port",
    warning: "Devices whose file has the old port cannot reach a gateway that has restarted.",
  },
  dns: {
    label: "Names inside the tunnel",
    choices: ["on", "off"],
    warning: "While it is off, devices that use the gateways for DNS cannot resolve names.",
  },
  "dns-domain": { label: "Domain" },
  "dns-resolvers": { label: "Resolvers" },
  "dns-public-name": { label: "One name for all gateways" },
  policy: { label: "Policy", choices: ["least-loaded", "round-robin", "weighted"] },
  joins: { label: "New gateways", choices: ["on", "off"] },
  "join-hosts": { label: "Join only from" },
  "max-instances": { label: "Maximum serving gateways" },
  "own-devices": { label: "Own devices per person" },
  "owner-grace-hours": { label: "Grace period of unconfirmed owners, in hours" },
  "admin-names": { label: "Additional host names" },
  "require-login": { label: "Devices that need a login", warning: "Devices that you add here are locked at once." },
  "login-destinations": { label: "Reachable before a login" },
  "login-hours": { label: "Login duration, in hours" },
  "totp-roles": {
    label: "Roles that need one-time codes",
    warning: "Users of these roles who have no codes yet, perhaps you, can do nothing until they have set them up.",
  },
  "audit-level": { label: "What is recorded", choices: ["all", "security", "off"] },
  "audit-days": { label: "Days to keep", warning: "With fewer days, older records are deleted permanently." },
}

const labelOf = (s: Setting) => known[s.name]?.label ?? capital(s.name.replaceAll("-", " "))

/** A setting is shown in the first group that its name matches. */
const groups: [string, RegExp][] = [
  ["Devices", /device|pool|client/],
  ["Gateways", /^(gateway|join|max-instances|policy|preferences)/],
  ["Names", /^dns/],
  ["Web page", /^(admin|login|require-login|totp)/],
  ["Audit log", /^audit/],
  ["History", /^history/],
  ["Other", /./],
]

function change(s: Setting) {
  const { choices, warning } = known[s.name] ?? {},
    field = { label: labelOf(s), name: s.name }
  confirm(
    "Change a setting",
    <>
      <p>
        <Said text={s.meaning} />
      </p>
      {choices ? (
        <Select {...field} options={choices.map(c => [c, c || s.empty])} initial={s.value} />
      ) : (
        <Field
          {...field}
          defaultValue={s.value}
          required={!s.empty}
          hint={s.empty ? `Empty: ${s.empty}.` : s.default && `Default: ${s.default}.`}
        />
      )}
      {warning && <Note tone="warn">{warning}</Note>}
    </>,
    {
      submit: "Save",
      run: (v, sent) => call("changeSettings", v, expecting({ [s.name]: s.value }, sent)).then(() => "Saved the setting."),
    },
  )
}

function Cluster() {
  const row = (s: Setting) => (
    <li key={s.name} class="setting">
      <div>
        <b>{labelOf(s)}</b>
        <small>
          <Said text={s.meaning} />
        </small>
      </div>
      <span class={s.value ? "" : "soft"}>{s.value || s.empty}</span>
      {may.administer() && (
        <button aria-label={"Change " + labelOf(s)} onClick={() => change(s)}>
          Change
        </button>
      )}
    </li>
  )
  return (
    <Loaded read={useRead(urlOf("listSettings"))}>
      {all =>
        groups.map(([group]) => {
          const rows = all.filter(s => groups.find(g => g[1].test(s.name))?.[0] == group)
          return (
            rows.length > 0 && (
              <Card title={group}>
                <ul class="list">{rows.map(row)}</ul>
              </Card>
            )
          )
        })
      }
    </Loaded>
  )
}
