"use strict";
// Draws the charts of a report from the JSON in #data, which report.py writes.
const data = JSON.parse(document.getElementById("data").textContent);
const color = (name) =>
  getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
const short = (value) =>
  new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 2 }).format(value);
const duration = (seconds) => {
  if (seconds < 60) return `${+seconds.toFixed(1)} s`;
  const minutes = Math.floor(seconds / 60);
  const [big, small, units] =
    minutes < 60
      ? [minutes, Math.round(seconds % 60), ["min", "s"]]
      : [Math.floor(minutes / 60), minutes % 60, ["h", "min"]];
  return `${big} ${units[0]}` + (small ? ` ${String(small).padStart(2, "0")} ${units[1]}` : "");
};
const bytes = (count) => {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(1, count)) / 3));
  return `${+(count / 1000 ** power).toPrecision(3)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
};
const number = (value) => String(+value.toPrecision(4));
const percent = (value) => `${+(100 * value).toFixed(2)}%`;
const formats = { samples: short, seconds: duration, bytes, number, percent };
/** Distances between the ticks of an axis of seconds. */
const clock = [
  0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 10800, 21600,
  43200, 86400, 172800, 432000, 864000,
];

/** Ticks of a logarithmic axis: 1, 2, 5, 10, ..., or linear ones if these are too far apart. */
function logarithmicTicks(_, __, min, max) {
  const ticks = [];
  const wide = max / min > 1e4;
  for (let power = 10 ** Math.floor(Math.log10(min)); power <= max; power *= 10)
    for (const n of wide ? [1] : [1, 2, 5])
      if (n * power >= min && n * power <= max) ticks.push(n * power);
  if (ticks.length > 2) return ticks;
  const power = 10 ** Math.floor(Math.log10((max - min) / 2));
  const step = [5, 2, 1].map((n) => n * power).find((n) => (max - min) / n >= 2);
  const first = Math.ceil(min / step);
  return Array.from({ length: Math.floor(max / step) - first + 1 }, (_, i) => (first + i) * step);
}

let axis = "samples";
let zoom = null;
let plots = [];

function element(parent, tag, className = "", text = "") {
  const made = document.createElement(tag);
  made.className = className;
  made.textContent = text;
  parent.append(made);
  return made;
}

/** The index of the value of a series that is nearest to `index`; null after the end of its run. */
function nearest(plot, series, index, x) {
  const values = plot.data[series];
  const { min, max } = plot.scales.x;
  for (let away = 0; away < values.length; away++) {
    if (values[index + away] != null) return index + away;
    if (values[index - away] != null) {
      const later = values.findIndex((value, i) => i > index && value != null);
      const isOver = later < 0 && x - plot.data[0][index - away] > (max - min) / 50;
      return isOver ? null : index - away;
    }
  }
  return null;
}

/** Shows the values under the cursor. `rows(plot)` returns [color, name, text] for each. */
function tooltip(box, xFormat, rows) {
  const tip = element(box, "div", "tip");
  tip.hidden = true;
  return {
    hooks: {
      setCursor: (plot) => {
        const { left, idx } = plot.cursor;
        tip.hidden = !(left >= 0 && plot.over.matches(":hover")) || idx == null;
        if (tip.hidden) return;
        tip.replaceChildren();
        element(tip, "div", "muted", xFormat(plot.data[0][idx]));
        const table = element(tip, "table");
        for (const [stroke, name, text] of rows(plot)) {
          const row = element(table, "tr");
          const label = element(row, "td");
          element(label, "span", "swatch").style.background = stroke;
          label.append(name);
          element(row, "td", "", text);
        }
        const start = plot.over.offsetLeft + box.querySelector(".uplot").offsetLeft;
        const after = start + left + 14;
        const fits = after + tip.offsetWidth < box.clientWidth;
        tip.style.left = `${Math.max(4, fits ? after : start + left - 14 - tip.offsetWidth)}px`;
        tip.style.top = `${box.querySelector(".uplot").offsetTop + 10}px`;
      },
    },
  };
}

function draw(box, height, options, table) {
  const line = { stroke: color("line"), width: 1 };
  const font = `12px ${getComputedStyle(document.body).fontFamily}`;
  const [x, y] = options.axes;
  const common = { stroke: color("muted"), font, grid: line, ticks: { show: false } };
  const axes = [
    { ...common, size: 30, ...x },
    { ...common, size: 58, ...y },
  ];
  const size = () => ({
    width: box.clientWidth - 2 * parseFloat(getComputedStyle(box).paddingLeft),
    height,
  });
  const plot = new uPlot(
    { ...size(), padding: [8, 12, 0, 0], legend: { show: false }, ...options, axes },
    table,
    box,
  );
  plot.resize = () => plot.setSize(size());
  plots.push(plot);
  return plot;
}

function drawCurves(chart, index, charts) {
  const wide = index === 0 && charts.length % 2 === 1;
  const box = element(document.getElementById("curves"), "figure", wide ? "wide" : "");
  const caption = element(box, "figcaption", "", chart.title);
  const several = new Set(chart.series.map((one) => one.label)).size > 1;
  const key = element(caption, "span", "key");
  const kinds = new Map(chart.series.map((one) => [one.label, one.style]));
  for (const [label, style] of several ? kinds : []) {
    const item = element(key, "span");
    element(item, "i", `stroke ${style}`);
    item.append(label);
  }
  const positive =
    chart.title === "Loss" && chart.series.every((one) => one.values.every((v) => v == null || v > 0));
  const logarithmic = positive && document.getElementById("log").checked;
  const tables = chart.series.map((one) => [
    data.runs[one.run].tables[one.table][axis],
    one.values,
  ]);
  const series = chart.series.map((one) => {
    const stroke = color(`run${one.run % 8}`);
    const few = one.values.length <= 60;
    return {
      stroke: one.style === "faint" ? `${stroke}48` : stroke,
      width: one.style === "faint" ? 1 : 2,
      dash: one.style === "dashed" ? [5, 4] : undefined,
      points: { show: few && one.style !== "faint", size: 5, fill: stroke, stroke },
    };
  });
  const end = Math.max(...tables.map(([x]) => x[x.length - 1] ?? 0)) || 1;
  const format = formats[chart.format];
  const plot = draw(
    box,
    wide ? 340 : 230,
    {
      cursor: {
        sync: { key: "curves" },
        y: false,
        drag: { setScale: false },
        dataIdx: nearest,
        bind: { dblclick: () => () => zoomTo(null) },
      },
      scales: {
        x: { time: false, range: () => zoom || [0, end] },
        y: logarithmic ? { distr: 3, range: (_, low, high) => [low / 1.1, high * 1.1] } : {},
      },
      axes: [
        {
          values: (_, ticks) => ticks.map(formats[axis]),
          space: 80,
          grid: { show: false },
          ...(axis === "seconds" && { incrs: clock }),
        },
        {
          values: (_, ticks) => ticks.map(format),
          ...(logarithmic && { splits: logarithmicTicks, filter: (_, ticks) => ticks }),
        },
      ],
      series: [{}, ...series],
      hooks: {
        setSelect: [
          (u) =>
            u.select.width > 2 &&
            zoomTo([
              u.posToVal(u.select.left, "x"),
              u.posToVal(u.select.left + u.select.width, "x"),
            ]),
        ],
      },
      plugins: [
        tooltip(
          box,
          (x) => formats[axis](x) + (axis === "samples" ? ` ${data.samples}` : ""),
          (u) =>
            chart.series.flatMap((one, i) => {
              const value = u.data[i + 1][u.cursor.idxs[i + 1]];
              const name = [data.runs.length > 1 && data.runs[one.run].name, several && one.label]
                .filter(Boolean)
                .join(", ");
              return one.style === "faint" || value == null
                ? []
                : [[color(`run${one.run % 8}`), name || chart.title, format(value)]];
            }),
        ),
      ],
    },
    uPlot.join(tables),
  );
  plot.zooms = true;
}

function zoomTo(range) {
  zoom = range;
  for (const plot of plots) {
    if (!plot.zooms) continue;
    plot.setSelect({ left: 0, width: 0, top: 0, height: 0 }, false);
    plot.setData(plot.data);
  }
}

function drawPhases(run, top) {
  const { epochs, seconds } = run.phases;
  const names = Object.keys(seconds);
  const box = element(
    document.getElementById("phases"),
    "figure",
    data.runs.length === 1 ? "wide" : "",
  );
  element(
    box,
    "figcaption",
    "",
    data.runs.length === 1 ? "Seconds per epoch, mean over the workers" : run.name,
  );
  // Stacked: each phase is drawn as the sum up to it, and hidden below by the next.
  const sums = names.map((_, i) =>
    epochs.map((_, e) => names.slice(0, i + 1).reduce((sum, name) => sum + seconds[name][e], 0)),
  );
  const bars = uPlot.paths.bars({ size: [0.8, 48], radius: 0 });
  draw(
    box,
    220,
    {
      cursor: { y: false, drag: { x: false }, points: { show: false } },
      scales: {
        x: { time: false, range: () => [epochs[0] - 0.6, epochs[epochs.length - 1] + 0.6] },
        y: { range: () => [0, top * 1.05] },
      },
      axes: [
        { incrs: [1, 2, 5, 10, 20, 50, 100, 200, 500, 1000], grid: { show: false } },
        { values: (_, ticks) => ticks.map(duration), incrs: clock, size: 80 },
      ],
      series: [
        {},
        ...[...names]
          .reverse()
          .map((name) => ({ fill: color(name), width: 0, paths: bars, points: { show: false } })),
      ],
      plugins: [
        tooltip(
          box,
          (epoch) => `epoch ${epoch}`,
          (u) => names.map((name) => [color(name), name, duration(seconds[name][u.cursor.idx])]),
        ),
      ],
    },
    [epochs, ...sums.reverse()],
  );
}

function drawAll() {
  for (const plot of plots) plot.destroy();
  plots = [];
  for (const id of ["curves", "phases"]) document.getElementById(id).replaceChildren();
  for (const button of document.querySelectorAll("[data-axis]"))
    button.setAttribute("aria-pressed", button.dataset.axis === axis);
  data.charts.forEach(drawCurves);
  document.getElementById("log").parentNode.hidden = data.charts[0]?.title !== "Loss";
  const timed = data.runs.filter((run) => run.phases.epochs.length);
  const total = (run) =>
    run.phases.epochs.map((_, e) =>
      Object.values(run.phases.seconds).reduce((sum, each) => sum + each[e], 0),
    );
  const top = Math.max(...timed.flatMap(total));
  timed.forEach((run) => drawPhases(run, top));
  document.getElementById("phases").parentNode.hidden = !timed.length;
}

for (const button of document.querySelectorAll("[data-axis]")) {
  const name = button.dataset.axis;
  button.disabled = !data.runs.some((run) =>
    Object.values(run.tables).some((table) => table[name].some((x) => x > 0)),
  );
  button.addEventListener("click", () => {
    axis = name;
    zoom = null;
    drawAll();
  });
}
document.getElementById("log").addEventListener("change", drawAll);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", drawAll);
addEventListener("resize", () => plots.forEach((plot) => plot.resize()));
drawAll();
