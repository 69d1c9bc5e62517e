// What the page holds the only copy of, such as a private key.
import { signal } from "@preact/signals"
import { useLayoutEffect } from "preact/hooks"

/** A warning about what closing the dialog or tab would lose; "" if nothing. */
export const unsaved = signal("")
addEventListener("beforeunload", e => unsaved.peek() && e.preventDefault())

/** Sets `unsaved` while the calling component is shown. */
export function useUnsaved(loss: string) {
  useLayoutEffect(() => {
    unsaved.value = loss
    return () => void (unsaved.value = "")
  }, [loss])
}
