// Draws an answer's Markdown. Tags and attributes come from this file, never from the answer.

import { h } from "../../dom.js";
import { copyButton } from "../../copy.js";
import { parse } from "./parser.js";

/** @import { Branch, Markdown } from "./parser.js" */
/** @typedef {{id: string, blocks: number, levels: number[]}} Drawing Counts code blocks, and has the open headings. */

const PLAIN_TAGS = ["p", "blockquote", "ul", "li", "em", "strong", "del", "code", "hr"];
/** Elements in whose last child the text goes on. */
const CONTAINERS = ["blockquote", "ul", "ol", "li"];
const BLOCKS = [...CONTAINERS, "p", "heading", "pre", "table", "hr"];
const LINK = /^(https?:\/\/|mailto:)/i;

/** @param {{id: string}} owner The same object while the text grows. @param {string} text */
export function markdown(owner, text) {
  const { source, nodes, failures } = parse(owner, text);
  const rest = text.slice(source.length).trimEnd();
  // A rest that stays unparsed gets its own paragraph.
  const whole = !rest ? nodes : failures > 0 ? [...nodes, paragraph(rest)] : withRest(nodes, rest, source);
  /** @type {Drawing} */
  const drawing = { id: owner.id, blocks: 0, levels: [] };
  return h("div", { class: "markdown" }, whole.map((node) => draw(node, drawing)));
}

/** @param {string} text @returns {Branch} */
const paragraph = (text) => ({ tag: "p", children: [text.trimStart()] });

/**
 * Puts the unparsed rest where it will most likely end up, so that the text does not jump.
 * @param {Markdown[]} nodes @param {string} rest @param {string} source
 * @returns {Markdown[]}
 */
function withRest(nodes, rest, source) {
  const last = nodes.at(-1);
  if (last === undefined) return [paragraph(rest)];
  if (typeof last === "string" || !BLOCKS.includes(last.tag)) return [...nodes, rest];
  // Half a row waits for the parser.
  if (last.tag === "table") return nodes;
  const isCode = last.tag === "pre";
  const hasEnded = isCode ? /(```|~~~)$/.test(source) : last.tag === "hr" || /^\s*\n\n/.test(rest);
  if (hasEnded) return [...nodes, paragraph(rest)];
  const children = CONTAINERS.includes(last.tag)
    ? withRest(last.children, rest, source)
    : [...isCode ? [codeOf(last)] : last.children, rest];
  return nodes.with(-1, { ...last, children });
}

/** @param {Markdown} node @returns {string} */
const textOf = (node) => typeof node === "string" ? node : node.children.map(textOf).join("");

/** @param {Branch} block */
const codeOf = (block) => textOf(block).replace(/\n$/, "");

/** @param {Markdown} node @param {Drawing} drawing @returns {Child} */
function draw(node, drawing) {
  if (typeof node === "string") return node;
  const inner = () => node.children.map((child) => draw(child, drawing));
  switch (node.tag) {
    case "heading":
      return textOf(node) && h(headingTag(node.level ?? 1, drawing), { class: `level-${node.level}` }, inner());
    case "pre":
      return codeBlock(node, drawing);
    case "table":
      return table(node, drawing);
    case "ol":
      return h("ol", { start: node.start }, inner());
    case "checkbox":
      return h("input", { type: "checkbox", disabled: true, checked: node.checked, "aria-label": "Done" });
    case "a": {
      if (!LINK.test(node.href ?? "")) return inner();
      const props = { href: node.href, title: node.href, target: "_blank", rel: "noopener noreferrer" };
      return h("a", props, textOf(node).trim() ? inner() : node.href);
    }
    default:
      return PLAIN_TAGS.includes(node.tag) ? h(node.tag, {}, inner()) : inner();
  }
}

/** Models skip levels, but the page's outline must not. @param {number} level @param {Drawing} drawing */
function headingTag(level, drawing) {
  drawing.levels = [...drawing.levels.filter((open) => open < level), level];
  return `h${Math.min(6, 1 + drawing.levels.length)}`;
}

/** @param {Branch} block @param {Drawing} drawing */
function codeBlock(block, drawing) {
  const code = codeOf(block);
  drawing.blocks += 1;
  return h(
    "div",
    { class: "listing" },
    h("div", {}, h("span", {}, block.language || "text"), copyButton(code, "code", `${drawing.id} ${drawing.blocks}`)),
    h("pre", { tabindex: 0 }, h("code", {}, code)),
  );
}

/** @param {Branch} table @param {Drawing} drawing */
function table({ children, align }, drawing) {
  const [head, ...body] = /** @type {Branch[]} */ (children).map((row, nth) => {
    const cells = row.children.map((cell, column) =>
      h(nth === 0 && textOf(cell) ? "th" : "td", { class: align?.[column] }, draw(cell, drawing))
    );
    return h("tr", {}, cells);
  });
  return h("div", { class: "cells", tabindex: 0 }, h("table", {}, h("thead", {}, head), h("tbody", {}, body)));
}
