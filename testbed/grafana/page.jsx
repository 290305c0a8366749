// Shows panels with Grafana's own components. The library lacks timelines, heat maps, annotations and the controls
// above a dashboard, so these are drawn here.

import React, { useLayoutEffect } from "react";
import { createRoot } from "react-dom/client";
import { lastValueFrom } from "rxjs";
import * as data from "@grafana/data";
import * as ui from "@grafana/ui";
import { TableNG } from "@grafana/ui/unstable";
import "uplot/dist/uPlot.min.css";

const ROW_PX = 38;
const GAP_PX = 8;
const MARGIN_PX = 16;
const theme = data.createTheme({ colors: { mode: "dark" } });
const timeZone = "utc";
const colourOf = (name) => theme.visualization.getColorByName(name);

// Grafana's application fills both registries at its start.
const transformers = [...new Set(Object.values(data.standardTransformers))];
data.standardTransformersRegistry.setInit(() =>
  transformers.map((transformer) => ({ id: transformer.id, name: transformer.id, transformation: () => transformer })),
);
const STANDARD = ["unit", "decimals", "min", "max", "displayName", "noValue", "color", "thresholds", "mappings", "links"];
const CUSTOM = [
  ...["align", "width", "minWidth", "cellOptions", "inspect", "wrapText", "drawStyle", "lineWidth", "lineStyle"],
  ...["lineInterpolation", "fillOpacity", "showPoints", "stacking", "thresholdsStyle", "axisSoftMin", "axisPlacement"],
];
const option = (path, isCustom) => ({
  id: isCustom ? `custom.${path}` : path,
  name: path,
  path,
  isCustom,
  process: (value) => value,
  shouldApply: (field) => isCustom || field.type !== "time",
});
const fieldConfigRegistry = new data.FieldConfigOptionsRegistry(() => [
  ...STANDARD.map((path) => option(path, false)),
  ...CUSTOM.map((path) => option(path, true)),
]);
data.setTimeZoneResolver(() => timeZone);

// A dashboard's file has null for the lowest threshold, which Grafana replaces when it loads the file.
function loaded(panel) {
  const withLowest = (key, value) =>
    key === "steps" && Array.isArray(value) ? value.map((step) => ({ ...step, value: step.value ?? -Infinity })) : value;
  const copy = JSON.parse(JSON.stringify(panel), withLowest);
  const defaults = copy.fieldConfig.defaults;
  defaults.color ??= { mode: "thresholds" };
  if (copy.type === "timeseries") defaults.custom = { axisPlacement: "auto", fillOpacity: 0, ...defaults.custom };
  return copy;
}

async function prepared(panel, frames) {
  const transformations = panel.transformations ?? [];
  transformations.forEach(({ id }) => data.standardTransformersRegistry.get(id)); // it would skip an unknown one
  const transformed = await lastValueFrom(data.transformDataFrame(transformations, frames.map(data.createDataFrame)));
  const options = { fieldConfig: panel.fieldConfig, fieldConfigRegistry, replaceVariables: (text) => text };
  const result = data.applyFieldOverrides({ ...options, data: transformed, theme, timeZone });
  data.cacheFieldDisplayNames(result); // or lines that are coloured by name all get one colour
  return result;
}

function tilesOf(panel, frames) {
  const options = { fieldConfig: panel.fieldConfig, reduceOptions: panel.options.reduceOptions };
  return data.getFieldDisplayValues({ ...options, replaceVariables: (text) => text, theme, data: frames, timeZone });
}

const hex = (colour) => data.colorManipulator.asHexString(colour).toLowerCase();
const shades = theme.visualization.hues.flatMap((hue) => hue.shades.map((shade) => shade.name));
const colourNames = new Map([...shades, "text", "transparent"].map((name) => [hex(colourOf(name)), name]));

function shown(display) {
  const colour = display.color && hex(display.color);
  return { text: data.formattedValueToString(display), colour: colourNames.get(colour) ?? colour ?? "" };
}

/** The texts and colours of a panel: {tiles} for a stat panel, and otherwise {frames}. */
window.display = async (request) => {
  const panel = loaded(request.panel);
  const frames = await prepared(panel, request.frames);
  if (panel.type === "stat") {
    return { tiles: tilesOf(panel, frames).map(({ display }) => ({ name: display.title ?? "", ...shown(display) })) };
  }
  const hasTexts = (field) => panel.type === "table" || (panel.type === "state-timeline" && field.type !== "time");
  const describe = (field, frame) => ({
    name: data.getFieldDisplayName(field, frame, frames),
    type: field.type,
    config: JSON.parse(JSON.stringify(field.config)),
    values: field.values,
    shown: hasTexts(field) ? field.values.map((value) => shown(field.display(value))) : [],
  });
  return { frames: frames.map((frame) => frame.fields.map((field) => describe(field, frame))) };
};

function Marks({ config, marks }) {
  const draw = (plot) => {
    const { ctx: canvas, bbox: box } = plot;
    canvas.save();
    canvas.setLineDash([4, 4]);
    for (const mark of marks) {
      const x = plot.valToPos(mark.at_s * 1000, "x", true);
      canvas.strokeStyle = colourOf(mark.colour);
      canvas.beginPath();
      canvas.moveTo(x, box.top);
      canvas.lineTo(x, box.top + box.height);
      canvas.stroke();
    }
    canvas.restore();
  };
  useLayoutEffect(() => config.addHook("draw", draw), [config]);
  return null;
}

/** The stretches of time in which a series looks the same. */
function stretches(frame, look) {
  const [times, field] = frame.fields;
  const result = [];
  times.values.forEach((time, index) => {
    const display = field.values[index] == null ? null : look(field.values[index]);
    const last = result.at(-1);
    if (last) last.to = time;
    if (!last || last.display?.color !== display?.color) result.push({ from: time, to: time, display });
  });
  return result.filter((stretch) => stretch.display);
}

function Lanes({ panel, frames, range, width, height }) {
  const isHeatMap = panel.type === "heatmap";
  const hasLegend = Boolean(panel.options.legend.showLegend);
  const heat = (value) => ({ text: "", color: `hsl(${10 * Math.round(13 * Math.max(0, 1 - value / 3))} 70% 42%)` });
  const names = frames.map((frame) => data.getFieldDisplayName(frame.fields[1], frame, frames));
  const lanes = frames.map((frame) => stretches(frame, isHeatMap ? heat : frame.fields[1].display));
  const left = 12 + 7 * Math.max(...names.map((name) => name.length));
  const bottom = height - (hasLegend ? 46 : 18);
  const lanePx = bottom / lanes.length;
  const x = (ms) => left + ((ms / 1000 - range[0]) / (range[1] - range[0])) * (width - left);
  const every = [60, 120, 300, 600, 3600, 86400].find((seconds) => (range[1] - range[0]) / seconds < width / 90);
  const ticks = [];
  for (let at = Math.ceil(range[0] / every) * every; x(at * 1000) < width - 18; at += every) ticks.push(at * 1000);
  const legend = new Map(lanes.flat().map(({ display }) => [display.text, display.color]));
  const bar = ({ from, to, display }) => (
    <g key={from}>
      <rect x={x(from)} width={Math.max(x(to) - x(from), 1)} height={lanePx * (isHeatMap ? 1 : 0.85)} fill={display.color} />
      {x(to) - x(from) > 8 * display.text.length + 8 && lanePx > 13 && (
        <text x={x(from) + 4} y={0.43 * lanePx + 4} fill="#000">{display.text}</text>
      )}
    </g>
  );
  return (
    <div>
      <svg width={width} height={bottom + 18} fontSize={12} fill={theme.colors.text.primary}>
        {lanes.map((lane, index) => (
          <g key={index} transform={`translate(0 ${index * lanePx})`}>
            {index % Math.ceil(13 / lanePx) === 0 && <text y={Math.max(10, 0.43 * lanePx + 4)}>{names[index]}</text>}
            {lane.map(bar)}
          </g>
        ))}
        {ticks.map((ms) => (
          <text key={ms} x={x(ms)} y={bottom + 14} textAnchor="middle">{data.dateTimeFormat(ms, { format: "HH:mm" })}</text>
        ))}
      </svg>
      {hasLegend && (
        <ui.VizLegend placement="bottom" displayMode="list" items={[...legend].map(([label, color]) => ({ label, color, yAxis: 1 }))} />
      )}
    </div>
  );
}

function Tiles({ panel, frames, width, height }) {
  const { colorMode, graphMode, justifyMode, textMode, orientation } = panel.options;
  const tile = ({ value, count, alignmentFactors, width, height }) => (
    <ui.BigValue value={value.display} {...{ count, alignmentFactors, width, height, colorMode, graphMode, justifyMode, textMode, theme }} />
  );
  return (
    <ui.VizRepeater
      getValues={() => tilesOf(panel, frames)}
      getAlignmentFactors={data.getDisplayValueAlignmentFactors}
      renderValue={tile}
      {...{ width, height, orientation, source: frames, itemSpacing: 3, renderCounter: 0, autoGrid: true }}
    />
  );
}

function Body(props) {
  const { panel, frames, marks, range, width, height } = props;
  if (panel.type === "stat") return <Tiles {...props} />;
  if (!frames.some((frame) => frame.length)) {
    const style = { height, display: "grid", placeItems: "center", textAlign: "center", fontSize: 18 };
    return <div style={{ ...style, color: theme.colors.text.secondary }}>{panel.fieldConfig.defaults.noValue ?? "No data"}</div>;
  }
  if (panel.type === "table") {
    const { sortBy, cellHeight } = panel.options;
    return <TableNG data={frames[0]} initialSortBy={sortBy} enableVirtualization={false} {...{ width, height, sortBy, cellHeight }} />;
  }
  if (panel.type !== "timeseries") return <Lanes {...props} />;
  const [from, to] = range.map((seconds) => data.dateTime(seconds * 1000));
  const timeRange = { from, to, raw: { from, to } };
  return (
    <ui.TimeSeries structureRev={1} legend={panel.options.legend} options={panel.options} {...{ frames, timeRange, timeZone, width, height }}>
      {(config) => <Marks config={config} marks={marks} />}
    </ui.TimeSeries>
  );
}

function Placed({ item, range, columnPx }) {
  const { panel, x, y, w, h } = item;
  const [width, height] = [Math.round(w * columnPx - GAP_PX), h * ROW_PX - GAP_PX];
  const padding = ["stat", "table"].includes(panel.type) ? "none" : "md";
  return (
    <div data-panel={panel.title} style={{ position: "absolute", left: x * columnPx, top: y * ROW_PX, width, height }}>
      {panel.type === "row" ? (
        <div style={{ fontSize: 18 }}><ui.Icon name="angle-right" /> {panel.title}</div>
      ) : (
        <ui.PanelChrome title={panel.title} description={panel.description} {...{ width, height, padding }}>
          {(width, height) => <ui.ErrorBoundaryAlert><Body {...{ ...item, range, width, height }} /></ui.ErrorBoundaryAlert>}
        </ui.PanelChrome>
      )}
    </div>
  );
}

const root = createRoot(document.getElementById("root"));

/** Draw a screen, as `View.draw` describes it. */
window.draw = async (screen) => {
  for (const item of screen.items.filter((item) => item.frames)) {
    item.panel = loaded(item.panel);
    item.frames = await prepared(item.panel, item.frames);
  }
  await Promise.all(["400", "500"].map((weight) => document.fonts.load(`${weight} 14px Inter`)));
  const columnPx = (screen.width - 2 * MARGIN_PX + GAP_PX) / 24;
  const box = { border: `1px solid ${theme.colors.border.medium}`, borderRadius: 6, padding: "4px 8px", height: 32 };
  root.render(
    <data.ThemeContext.Provider value={theme} key={screen.file}>
      <ui.GlobalStyles />
      <div style={{ padding: `0 ${MARGIN_PX}px` }}>
        <div style={{ height: 36, lineHeight: "36px" }}>
          <b>{screen.title}</b>
          <span style={{ float: "right", color: theme.colors.text.secondary }}>drawn with Grafana's components, not by a Grafana server</span>
        </div>
        <div style={{ display: "flex", gap: GAP_PX, height: 44, whiteSpace: "nowrap" }}>
          {screen.controls.map((text) => <div key={text} style={box}>{text}</div>)}
        </div>
        <div style={{ position: "relative" }}>
          {screen.items.map((item, index) => <Placed key={index} item={item} range={screen.range} columnPx={columnPx} />)}
        </div>
      </div>
    </data.ThemeContext.Provider>,
  );
  // Charts and tables lay themselves out in several passes, so wait until the page stops changing.
  for (let before = "", steady = 0; steady < 4; ) {
    await new Promise((resolve) => requestAnimationFrame(() => setTimeout(resolve, 100)));
    steady = before === document.body.innerHTML ? steady + 1 : 0;
    before = document.body.innerHTML;
  }
};

function isCut(cell) {
  const contents = document.createRange();
  contents.selectNodeContents(cell.querySelector("button") ?? cell);
  const [text, box] = [contents.getBoundingClientRect(), cell.getBoundingClientRect()];
  const isShortened = [...cell.querySelectorAll("*")].some((part) => part.clientWidth && part.scrollWidth > part.clientWidth + 1);
  return text.width > 0 && (isShortened || text.left < box.left - 1 || text.right > box.right + 1 || text.bottom > box.bottom + 3);
}

/** What a reader cannot read on the page. */
window.faults = () =>
  [...document.querySelectorAll("[data-panel]")].flatMap((panel) => {
    const [title, grid] = [panel.querySelector("h2"), panel.querySelector("[role=grid]")];
    const cut = [...panel.querySelectorAll("[role=gridcell], [role=columnheader]")].find(isCut);
    const faults = [
      title && title.scrollWidth > title.clientWidth && "its title is cut",
      grid && grid.scrollWidth > grid.clientWidth + 2 && "it scrolls sideways",
      cut && `"${cut.innerText}" is cut`,
      /No data|unexpected error/.test(panel.innerText) && panel.innerText.match(/No data.*|unexpected error/)[0],
    ];
    return faults.filter(Boolean).map((fault) => `${panel.dataset.panel}: ${fault}`);
  });
