// Passes data through Grafana's own transformations, overrides, mappings and units, for tests/support/dashboard_view.py.
// Each line of input is {panel, frames}. Each line of output is {tiles} for a stat panel, else {frames}.

const readline = require("node:readline");
const { JSDOM } = require("jsdom");

const { window } = new JSDOM("", { url: "http://localhost" });
window.matchMedia = () => ({ matches: false });
Object.assign(globalThis, { window, document: window.document, matchMedia: window.matchMedia });
globalThis.navigator ??= window.navigator;
console.log = console.info = console.error; // standard output is for answers only

const grafana = require("@grafana/data");
const { lastValueFrom } = require("rxjs");

const theme = grafana.createTheme();
const shades = theme.visualization.hues.flatMap((hue) => hue.shades.map((shade) => shade.name));
const hex = (colour) => grafana.colorManipulator.asHexString(colour).toLowerCase();
const colourNames = new Map(
  [...shades, "text", "transparent"].map((name) => [hex(theme.visualization.getColorByName(name)), name]),
);

// Grafana's application fills both registries at its start.
grafana.standardTransformersRegistry.setInit(() =>
  [...new Set(Object.values(grafana.standardTransformers))].map((transformer) => ({
    id: transformer.id,
    name: transformer.id,
    transformation: () => transformer,
  })),
);
const OPTIONS = ["unit", "decimals", "min", "max", "displayName", "noValue", "color", "thresholds", "mappings", "links"];
const fieldConfigRegistry = new grafana.FieldConfigOptionsRegistry(() =>
  [...OPTIONS, "custom.cellOptions"].map((id) => ({
    id,
    name: id,
    path: id,
    process: (value) => value,
    shouldApply: (field) => field.type !== "time",
  })),
);

function shown(display) {
  const colour = display.color && hex(display.color);
  return { text: grafana.formattedValueToString(display), colour: colourNames.get(colour) ?? colour ?? "" };
}

async function display({ panel, frames }) {
  const transformations = panel.transformations ?? [];
  transformations.forEach(({ id }) => grafana.standardTransformersRegistry.get(id)); // it would skip an unknown one
  const transformed = await lastValueFrom(
    grafana.transformDataFrame(transformations, frames.map(grafana.createDataFrame)),
  );
  const options = { fieldConfig: panel.fieldConfig, replaceVariables: (text) => text, theme, timeZone: "utc" };
  const data = grafana.applyFieldOverrides({ ...options, fieldConfigRegistry, data: transformed });
  if (panel.type === "stat") {
    const tiles = grafana.getFieldDisplayValues({ ...options, data, reduceOptions: panel.options.reduceOptions });
    return { tiles: tiles.map((tile) => ({ name: tile.display.title ?? "", ...shown(tile.display) })) };
  }
  const hasTexts = (field) => panel.type === "table" || (panel.type === "state-timeline" && field.type !== "time");
  const describe = (field, frame) => ({
    name: grafana.getFieldDisplayName(field, frame, data),
    type: field.type,
    config: field.config,
    values: field.values,
    shown: hasTexts(field) ? field.values.map((value) => shown(field.display(value))) : [],
  });
  return { frames: data.map((frame) => frame.fields.map((field) => describe(field, frame))) };
}

// A dashboard's file has null for the lowest threshold, which Grafana replaces when it loads the file.
const withLowestThreshold = (key, value) =>
  key === "steps" && Array.isArray(value) ? value.map((step) => ({ ...step, value: step.value ?? -Infinity })) : value;

(async () => {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const answer = await display(JSON.parse(line, withLowestThreshold)).catch((error) => ({ error: error.stack }));
    process.stdout.write(JSON.stringify(answer) + "\n");
  }
})();
