// Turns files into the images of a message.

import { messageOf, request } from "../../api.js";
import { size } from "../../format.js";
import { changed } from "../../state.js";

/** @import { Attachment, Conversation } from "./conversation.js" */

export const IMAGE_TYPES = ["image/png", "image/jpeg", "image/webp", "image/gif"];
const MAX_IMAGES = 8;
/** In base64 it still fits a request. */
const MAX_BYTES = 20 * 2 ** 20;
/** The endpoint's limit. */
const MAX_MEGAPIXELS = 64;

/** Models that the endpoint lists as seeing; null while that is unknown. @type {string[] | null} */
let seeing = null;

/**
 * Adds files to the draft, and says which were refused.
 * @param {Conversation} conversation @param {FileList | null} [files]
 */
export async function attach(conversation, files) {
  /** @type {Set<string>} */
  const problems = new Set();
  for (const file of [...files ?? []]) {
    try {
      const image = conversation.draft.images.length < MAX_IMAGES && await read(file);
      // Another call may have added one meanwhile.
      if (image && conversation.draft.images.length < MAX_IMAGES) conversation.draft.images.push(image);
      else problems.add(`A message takes at most ${MAX_IMAGES} images.`);
    } catch (error) {
      problems.add(messageOf(error));
    }
  }
  conversation.problem = [...problems].slice(0, MAX_IMAGES).join(" ");
  changed();
  seeing = await listSeeing().catch(() => null);
  changed();
}

/** @param {File} file @returns {Promise<Attachment>} */
async function read(file) {
  const { name } = file;
  if (!IMAGE_TYPES.includes(file.type)) throw new Error(`${name} is not a PNG, JPEG, WebP or GIF image.`);
  if (file.size > MAX_BYTES) {
    throw new Error(`${name} has ${size(file.size)}, and the limit is ${size(MAX_BYTES)}. Scale it down.`);
  }
  const image = new Image();
  await new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onload = () => image.src = String(reader.result);
    image.onload = resolve;
    reader.onerror = image.onerror = () => reject(new Error(`${name} is damaged, or is not an image.`));
    reader.readAsDataURL(file);
  });
  if (image.naturalWidth * image.naturalHeight > MAX_MEGAPIXELS * 1e6) {
    throw new Error(`${name} has more than ${MAX_MEGAPIXELS} megapixels. Scale it down.`);
  }
  return { name, url: image.src };
}

async function listSeeing() {
  /** @type {{data: {id: string, vision?: boolean}[]}} */
  const { data } = await (await request("GET", "v1/models")).json();
  return data.filter(({ vision }) => vision).map(({ id }) => id);
}

/**
 * Only warns, because an adopted model may see without being listed so.
 * @param {string} model @param {string[]} models
 */
export function visionWarning(model, models) {
  if (!seeing || seeing.includes(model)) return "";
  const other = models.find((name) => seeing?.includes(name));
  return `${model} is not known to see images. ${other ? `Choose ${other}` : "Add a vision model under Models"}.`;
}
