// The navigation, by role. On a phone it is a bar at the bottom.
import { useState } from "preact/hooks"
import { may, me, roles } from "./api"
import { number } from "./format"
import { firing, overview, problems } from "./live"
import { route } from "./route"
import { Brand, Icon, type IconName } from "./ui"

interface Item {
  to: string // the first part of a route
  icon: IconName
  label: string
  allowed: boolean
  count?: number
  warn?: boolean // the count is of things that need attention
  main?: boolean // a phone shows the item without "More"
}

/** Returns the groups with their titles. The first and the last group have no title. */
function groups(): [title: string, items: Item[]][] {
  const o = overview.value.data
  const alerts = firing.value.filter(a => !a.silenced_by).length
  const staff = may.watch()
  return [
    [
      "",
      [
        { to: "", icon: "overview", label: "Overview", allowed: staff, count: problems.value.length, warn: true, main: true },
        { to: "devices", icon: "devices", label: "Devices", allowed: staff, count: o?.status.devices, main: true },
      ],
    ],
    [
      "Network",
      [
        { to: "gateways", icon: "gateways", label: "Gateways", allowed: may.view(), count: o?.gateways?.length },
        { to: "networks", icon: "networks", label: "Networks", allowed: staff },
        { to: "rules", icon: "rules", label: "Access rules", allowed: staff },
        { to: "dns", icon: "dns", label: "DNS", allowed: staff },
      ],
    ],
    [
      "Monitoring",
      [
        { to: "alerts", icon: "alerts", label: "Alerts", allowed: staff, count: alerts, warn: true, main: true },
        { to: "history", icon: "history", label: "History", allowed: staff, main: true },
        { to: "flows", icon: "flows", label: "Flow log", allowed: may.administer() },
        { to: "audit", icon: "audit", label: "Audit log", allowed: may.view() },
      ],
    ],
    [
      "Administration",
      [
        { to: "users", icon: "users", label: "Users", allowed: may.audit() },
        { to: "sso", icon: "key", label: "Single sign-on", allowed: may.audit() },
        { to: "backups", icon: "backups", label: "Backups", allowed: may.administer() },
        { to: "settings", icon: "settings", label: "Settings", allowed: may.view(), count: o?.conflicts, warn: true },
      ],
    ],
    ["", [{ to: "me", icon: "phone", label: "My devices", allowed: true, main: !staff }]],
  ]
}

/** Returns the item under which the open view belongs. */
function currentItem() {
  const [section] = route.value
  if (section == "connect" || (!may.watch() && section != "account")) return "me"
  if (["fleet", "invitations", "enrol-keys", "removed"].includes(section)) return "devices"
  if (section == "people") return "users"
  return section == "flows" && !may.administer() ? "history" : section
}

export function Sidebar({ onSkip }: { onSkip: () => void }) {
  const o = overview.value.data
  const { name, role } = me.value!
  const [expanded, setExpanded] = useState(false)
  const current = currentItem()
  const link = (i: Item) => (
    <a
      href={"#/" + i.to}
      class={i.main ? "" : "minor"}
      aria-current={current == i.to ? "page" : undefined}
      onClick={() => setExpanded(false)}>
      <Icon name={i.icon} />
      <span>{i.label}</span>
      {i.count ? <i class={i.warn ? "warn" : ""}>{number(i.count)}</i> : null}
    </a>
  )
  const group = (title: string, items: Item[]) =>
    items.length > 0 && (
      <div role={title ? "group" : undefined} aria-label={title || undefined}>
        {title && <small aria-hidden="true">{title}</small>}
        {items.map(link)}
      </div>
    )
  return (
    <header class="sidebar">
      <button class="skip" onClick={onSkip}>
        Skip to content
      </button>
      <div class="where">
        <Brand />
        {o && <small>at {o.status.gateway}</small>}
      </div>
      <nav aria-label="Sections" class={expanded ? "expanded" : ""}>
        {groups().map(([title, items]) =>
          group(
            title,
            items.filter(i => i.allowed),
          ),
        )}
        {may.watch() && (
          <button class="quiet" aria-expanded={expanded} onClick={() => setExpanded(!expanded)}>
            <Icon name={expanded ? "close" : "more"} />
            More
          </button>
        )}
      </nav>
      <a class="account" href="#/account" title="Account" aria-current={current == "account" ? "page" : undefined}>
        <span class="avatar" aria-hidden="true">
          {[...name][0]}
        </span>
        <span>
          <b>{name}</b>
          <small>{roles[role]}</small>
        </span>
      </a>
    </header>
  )
}
