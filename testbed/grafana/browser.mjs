// Runs page.jsx in Chromium for view.py. Each line of input is a request as JSON, and each line of output its answer.
// It runs in a folder with this file, page.jsx and the packages.

import readline from "node:readline";
import { readFile } from "node:fs/promises";
import { build } from "esbuild";
import { chromium } from "playwright-core";

const FONTS = "/usr/share/fonts/opentype/inter";
const HTML = `<!doctype html><meta charset="utf-8"><link rel="stylesheet" href="page.css">
<style>html, body { margin: 0; height: auto !important; overflow: visible !important }</style><div id="root"></div>
<script>window.__grafana_public_path__ = "/public/"; var process = { env: {} }</script><script src="page.js"></script>`;

if (process.argv[2] === "build") {
  const loader = { ".svg": "dataurl", ".png": "dataurl", ".ttf": "dataurl" };
  const define = { "process.env.NODE_ENV": '"production"', global: "window" };
  const options = { bundle: true, minifyWhitespace: true, logLevel: "error", nodePaths: ["node_modules"] };
  await build({ entryPoints: ["page.jsx"], outfile: "page.js", loader, define, ...options });
  process.exit();
}

// The page gets its files from here, and reaches no network.
async function serve(route) {
  const path = new URL(route.request().url()).pathname;
  if (path === "/") return route.fulfill({ body: HTML, contentType: "text/html" });
  let file = `.${path}`;
  if (path.includes("/icons/")) file = `node_modules/@grafana/ui/dist/public/img/icons/${path.split("/icons/")[1]}`;
  else if (/inter/i.test(path)) file = `${FONTS}/Inter-${path.includes("Medium") ? "Medium" : "Regular"}.otf`;
  await readFile(file).then(() => route.fulfill({ path: file }), () => route.fulfill({ status: 404 }));
}

const browser = await chromium.launch({ executablePath: process.argv[2], args: ["--disable-gpu"] });
const page = await browser.newPage({ timezoneId: "UTC", locale: "en-US" });
page.setDefaultTimeout(300_000);
await page.route("**", serve);
await page.goto("http://dashboards.invalid/");

async function draw(screen) {
  await page.clock.setFixedTime(screen.range[1] * 1000);
  await page.setViewportSize({ width: screen.width, height: screen.height }); // tables outside it are not painted
  await page.evaluate((screen) => window.draw(screen), screen);
  const faults = await page.evaluate(() => window.faults());
  await page.screenshot({ path: screen.file });
  return { faults };
}

for await (const line of readline.createInterface({ input: process.stdin })) {
  const request = JSON.parse(line);
  const answer = request.file ? draw(request) : page.evaluate((request) => window.display(request), request);
  console.log(JSON.stringify(await answer.catch((error) => ({ error: error.stack }))));
}
await browser.close();
