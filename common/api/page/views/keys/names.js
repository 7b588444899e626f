// Usage records name a key by its id.

import { may } from "../../access.js";
import { poll, state } from "../../state.js";

/** A revoked key, or one that the viewer may not list, goes by the start of its id. @param {string | null} [id] */
export function keyName(id) {
  if (!id) return "no key";
  const own = state.endpoint?.key;
  const listed = may("GET", "keys") ? poll("keys").value : undefined;
  return (own?.id === id ? own : listed?.find((key) => key.id === id))?.name ?? id.slice(0, 8);
}
