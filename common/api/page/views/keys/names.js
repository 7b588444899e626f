// Usage records name a key by its id.

import { may } from "../../access.js";
import { poll, state } from "../../state.js";

/** A key that the viewer may not list goes by the start of its id. @param {string | null} [id] */
export function keyName(id) {
  if (!id) return "no key";
  const own = state.endpoint?.key;
  if (own?.id === id) return own.name;
  const name = may("GET", "keys") &&
    (poll("keys").value?.find((key) => key.id === id)?.name ?? poll("former-keys").value?.[id]);
  return name || id.slice(0, 8);
}
