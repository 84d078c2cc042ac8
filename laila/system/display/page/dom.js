// Helpers that format values and build elements.
"use strict";

const $ = (id) => document.getElementById(id);
const formatSeconds = (t) =>
  t < 10 ? t.toFixed(2) + " s" : t < 600 ? t.toFixed(1) + " s" : `${Math.floor(t / 60)} min ${Math.floor(t % 60)} s`;
const formatExact = (t) => t.toFixed(4) + " s";
const plural = (n, what) => `${n.toLocaleString("en")} ${what}${n === 1 ? "" : "s"}`;

function el(tag, attributes, ...children) {
  const node = document.createElement(tag);
  for (const [key, value] of Object.entries(attributes || {})) node.setAttribute(key, value);
  node.append(...children.filter((child) => child !== null && child !== undefined));
  return node;
}

function makeButton(text, attributes, action) {
  const button = el("button", {type: "button", ...attributes}, text);
  button.addEventListener("click", action);
  return button;
}
