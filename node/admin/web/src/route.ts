// Which page is shown: what stands after "#/" in the address.
import { signal } from "@preact/signals"

/** The parts of the address: ["devices", ID]. */
export const route = signal<string[]>([])

/** The code of a setup link or an invitation that was opened. */
export const link = signal<{ kind: string; code: string } | undefined>(undefined)

function decode(part: string) {
  try {
    return decodeURIComponent(part)
  } catch {
    return part
  }
}

function read() {
  const parts = location.hash.slice(2).split("/").map(decode)
  if ((parts[0] == "setup" || parts[0] == "invite") && parts[1]) {
    history.replaceState(null, "", "#/") // a secret belongs neither on the screen nor in a bookmark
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

/** Gives the page that is shown another address. */
export function rename(to: string) {
  history.replaceState(null, "", to)
  read()
}

export const deviceLink = (ref: string) => "#/devices/" + encodeURIComponent(ref)
