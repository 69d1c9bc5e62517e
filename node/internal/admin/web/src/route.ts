// Routing by the part of the URL after "#/".
import { signal } from "@preact/signals"
import { query } from "./api"

/** The parts of the address: ["devices", ID]. */
export const route = signal<string[]>([])

/** The query parameters of the route. */
export const params = signal<Record<string, string | undefined>>({})

/** The code of a setup link, a login link or an invitation that was opened. */
export const link = signal<{ kind: string; code: string } | undefined>(undefined)

export const isInvitation = (kind: string) => kind == "invite" || kind == "renew"

function decode(part: string) {
  try {
    return decodeURIComponent(part)
  } catch {
    return part
  }
}

function read() {
  const [where, search] = location.hash.slice(2).split("?"),
    parts = where.split("/").map(decode)
  params.value = Object.fromEntries(new URLSearchParams(search))
  if ((["setup", "login"].includes(parts[0]) || isInvitation(parts[0])) && parts[1]) {
    // A secret belongs neither on the screen nor in a bookmark. But an unused invitation must survive a reload, and the
    // move from a mail app's browser to the real one.
    if (!isInvitation(parts[0])) history.replaceState(null, "", "#/")
    link.value = { kind: parts[0], code: parts[1] }
    route.value = [""]
  } else {
    route.value = parts
  }
}

// An OpenID provider sends people back to "/".
if (sessionStorage.returnTo && !location.hash) history.replaceState(null, "", sessionStorage.returnTo)
sessionStorage.removeItem("returnTo")
addEventListener("hashchange", read)
read()

export const go = (to: string) => void (location.hash = to)

/** Replaces the URL of the current page. */
export function rename(to: string) {
  history.replaceState(null, "", to)
  read()
}

export const deviceLink = (ref: string) => "#/devices/" + encodeURIComponent(ref)

export const personLink = (id: string) => "#/people/" + encodeURIComponent(id)

export const historyLink = (of: Record<string, string | undefined>) => "#/history" + query(of).replace(/^\?$/, "")

/** Returns the half hour around a time, for historyLink. */
export function around(time: string) {
  const at = (minutes: number) => (Math.floor(Date.parse(time) / 60_000) + minutes) * 60_000
  return { since: new Date(at(-15)).toISOString(), until: at(15) < Date.now() ? new Date(at(15)).toISOString() : "" }
}
