// Draws one chart. uPlot handles the axes and the selection. Lines are drawn here, because each has its own x values.
"use strict";

/** Creates an element. String children become text nodes, never HTML. */
function make(tag, className, ...children) {
  const element = Object.assign(document.createElement(tag), className && { className });
  element.append(...children);
  return element;
}

/** Formats a value to five digits. `null` means missing. */
function shownValue(value) {
  if (value === null || value === undefined) return "–";
  const [number, size] = [Number(value), Math.abs(value)];
  if (!Number.isFinite(number)) return String(number);
  if (size !== 0 && (size < 1e-3 || size >= 1e9)) return Number(number.toPrecision(4)).toExponential();
  return (size >= 1e4 ? Math.round(number) : Number(number.toPrecision(5))).toLocaleString("en-US", { maximumFractionDigits: 8 });
}

class Plot {
  static HEIGHT = 200;
  static TOOLTIP_LINES = 8;
  static DURATIONS = [1, 10, 100, 500, ...[1, 2, 5, 10, 15, 30].flatMap((n) => [n * 1e3, n * 6e4]), ...[1, 2, 6, 12, 24, 120, 720, 8760].map((n) => n * 36e5)].sort((a, b) => a - b);
  static STEPS = Array.from({ length: 19 }, (_, power) => [1, 2, 5].map((n) => n * 10 ** power)).flat();

  /** `board` provides the controls and colours, and is notified of cursor moves and zooms. */
  constructor(element, board, axis) {
    Object.assign(this, { element, board, axis, lines: [], range: [0, 1], ticks: [] });
    const look = { stroke: () => board.colour("muted"), font: "11px Inter, system-ui, sans-serif", ticks: { show: false }, gap: 4 };
    const grid = { stroke: () => board.colour("grid"), width: 1 };
    const steps = { step: { incrs: Plot.STEPS }, elapsed: { incrs: Plot.DURATIONS } }[axis];
    this.frame = new uPlot(
      {
        width: element.clientWidth,
        height: Plot.HEIGHT,
        ms: 1,
        padding: [8, 18, 0, 0],
        legend: { show: false },
        cursor: { x: false, y: false, points: { show: false }, drag: { x: true, y: false, setScale: false, dist: 6 } },
        // The y axis is normalised to 0..1, because uPlot cannot generate ticks for the huge values of a diverging run.
        scales: { x: { time: axis === "time", range: () => this.range }, y: { range: () => [0, 1] } },
        axes: [
          { ...look, ...steps, size: 22, space: axis === "step" ? 56 : 76, grid: { show: false }, values: (_, all, _axis, _space, step) => all.map((x) => this.tickOf(x, step)) },
          {
            ...look,
            grid,
            splits: () => this.ticks.map(([place]) => place),
            values: () => this.ticks.map(([, label]) => label),
            size: () => 10 + 6.6 * Math.max(4, ...this.ticks.map(([, label]) => label.length)),
          },
        ],
        series: [{}, { paths: () => null, points: { show: false } }],
        hooks: { draw: [() => this.draw()], setSelect: [() => this.select()] },
      },
      [this.range, [0, 1]],
      element,
    );
    const { over } = this.frame;
    [this.rule, this.dot, this.tooltip] = ["chart-rule", "chart-dot", "chart-tooltip"].map((name) => Object.assign(make("div", name), { hidden: true }));
    over.append(this.rule, this.dot, this.tooltip);
    over.addEventListener("pointermove", ({ clientX, clientY }) => {
      const box = over.getBoundingClientRect();
      this.point(this.frame.posToVal(clientX - box.left, "x"), 1 - (clientY - box.top) / box.height);
    });
    over.addEventListener("pointerleave", () => board.moveCursor(null));
    over.addEventListener("dblclick", () => board.set("zoom", ""));
    element.onblur = () => board.moveCursor(null);
    element.onkeydown = (event) => this.press(event);
  }

  /** Returns the number of values that a logarithmic axis cannot show. */
  update(lines) {
    const { smoothing, isLogarithmic, zoom } = this.board;
    // Divide by 4 so that differences cannot overflow.
    const project = (value) => (value === null ? NaN : isLogarithmic ? Math.log10(value) : value / 4);
    const ends = Plot.extremes(lines.flatMap((line) => Plot.extremes(line.x)));
    const margin = ends[0] < ends[1] ? 0 : this.axis === "step" ? 1 : 1000;
    this.range = zoom?.axis === this.axis ? zoom.range : ends[0] <= ends[1] ? [ends[0] - margin, ends[1] + margin] : [0, 1];
    this.lines = lines.filter((line) => !this.board.hidden.has(line.key)).map((line) => {
      const source = line.means ?? line;
      return { ...line, smooth: smoothing ? { ...source, y: Plot.smoothed(source, smoothing) } : null };
    });
    const isInside = (x) => x >= this.range[0] && x <= this.range[1];
    // If a line has no points in the range, use the points just outside it.
    const visible = (x, values = []) => {
      const crosses = (from, to) => from < this.range[0] && to > this.range[1];
      return values.filter((_, at) => isInside(x[at]) || crosses(x[at], x[at + 1]) || crosses(x[at - 1], x[at]));
    };
    const values = this.lines.flatMap(({ x, y, low, high, smooth }) => [visible(x, y), visible(x, low), visible(x, high), visible(smooth?.x, smooth?.y)].flat());
    let [low, high] = Plot.extremes(values.map(project));
    if (!(low <= high)) [low, high] = [0, 0];
    const room = high - low > Math.abs(high) * 1e-12 ? (high - low) / 25 : isLogarithmic ? 0.5 : Math.abs(high) / 10 || 0.25;
    [low, high] = [low >= 0 && !isLogarithmic ? Math.max(0, low - room) : low - room, high + room];
    this.height = (value) => (project(value) - low) / (high - low);
    const ticks = !isLogarithmic ? Plot.round(low, high) : high - low < 1 ? Plot.round(10 ** low / 4, 10 ** high / 4) : Plot.decades(low, high);
    this.ticks = ticks.map((value) => [this.height(value), Plot.label(value, ticks)]).filter(([place]) => place >= 0 && place <= 1);
    this.frame.batch(() => {
      if (this.frame.width !== this.element.clientWidth) this.frame.setSize({ width: this.element.clientWidth, height: Plot.HEIGHT });
      this.frame.setData([this.range, [0, 1]]);
      this.frame.redraw(false, true);
    });
    const unplaced = (line) => (line.low?.length ? line.low : line.y).filter((value) => typeof value === "number" && value <= 0).length;
    return isLogarithmic ? this.lines.reduce((sum, line) => sum + unplaced(line), 0) : 0;
  }

  /** The smallest and the largest finite number. */
  static extremes(values) {
    let [low, high] = [Infinity, -Infinity];
    for (const value of values) if (Number.isFinite(value)) [low, high] = [Math.min(low, value), Math.max(high, value)];
    return [low, high];
  }

  /** A bias-corrected exponential moving average, which restarts after each gap. */
  static smoothed({ y, breaks }, weight) {
    let [mean, total] = [0, 0];
    return y.map((value, at) => {
      if (breaks?.includes(at - 1)) total = 0;
      if (typeof value !== "number") return value;
      total = total * weight + 1;
      return (mean = total === 1 ? value : mean + (value / total - mean / total));
    });
  }

  /** Returns round tick values between two bounds, which are given divided by 4. */
  static round(low, high) {
    const power = 10 ** Math.floor(Math.log10((high - low) * 0.7));
    const step = [1, 2, 5, 10].map((n) => n * power).find((it) => it >= (high - low) * 0.7);
    return Array.from({ length: 8 }, (_, n) => Number(((Math.ceil((low / step) * 4) + n) * step).toPrecision(14)));
  }

  static decades(low, high) {
    const [factors, stride] = [high - low < 2 ? [1, 2, 5] : high - low < 3 ? [1, 3] : [1], Math.ceil((high - low) / 6)];
    return Array.from({ length: 8 }, (_, n) => factors.map((factor) => Number(`${factor}e${(Math.floor(low / stride) + n) * stride}`))).flat();
  }

  /** Formats a tick, using the same notation for the whole axis. */
  static label(value, ticks) {
    const size = Math.abs(value);
    if (value === 0) return "0";
    if (size >= 1e15 || ticks.some((tick) => tick !== 0 && Math.abs(tick) < 1e-4)) return value.toExponential();
    return value.toLocaleString("en-US", { notation: size >= 1e4 ? "compact" : "standard", maximumSignificantDigits: 14 });
  }

  tickOf(x, step) {
    if (this.axis === "step") return x.toLocaleString("en-US", { notation: step >= 1000 ? "compact" : "standard", maximumSignificantDigits: 16 });
    if (this.axis === "elapsed") return this.placeOf(x);
    const clock = { hour: "2-digit", minute: "2-digit", hourCycle: "h23", ...(step < 6e4 && { second: "2-digit" }), ...(step < 1e3 && { fractionalSecondDigits: 3 }) };
    const isDay = step >= 864e5 || (step >= 36e5 && new Date(x).getHours() === 0);
    return new Date(x).toLocaleString(undefined, isDay ? { month: "short", day: "numeric" } : clock);
  }

  /** Formats an x value for display. */
  placeOf(x) {
    if (this.axis === "step") return `step ${Math.round(x).toLocaleString("en-US")}`;
    if (this.axis === "time") return new Date(x).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" });
    const units = [[864e5, "d"], [36e5, "h"], [6e4, "min"], [1e3, "s"]];
    const at = units.findIndex(([ms]) => Math.abs(x) >= ms);
    if (at < 0 || at === 3) return `${Math.round(x) / 1e3} s`;
    const rest = Math.floor((Math.abs(x) % units[at][0]) / units[at + 1][0]);
    return `${Math.trunc(x / units[at][0])} ${units[at][1]}${rest ? ` ${rest} ${units[at + 1][1]}` : ""}`;
  }

  draw() {
    const { ctx, bbox } = this.frame;
    const { highlighted } = this.board;
    const pixel = uPlot.pxRatio;
    const left = (x) => bbox.left + (bbox.width * (x - this.range[0])) / (this.range[1] - this.range[0]);
    const top = (value) => bbox.top + bbox.height * (1 - this.height(value));
    // Returns the point indices of each unbroken segment of a line.
    const pieces = ({ y, breaks }) => {
      const all = [[]];
      y.forEach((value, at) => {
        const isDrawn = Number.isFinite(this.height(value));
        if (isDrawn) all.at(-1).push(at);
        if (!isDrawn || breaks?.includes(at)) all.push([]);
      });
      return all.filter((piece) => piece.length);
    };
    const stroke = (line, alpha, width) => {
      const [path, dots] = [new Path2D(), new Path2D()];
      for (const piece of pieces(line)) {
        for (const at of piece) {
          const [x, y] = [left(line.x[at]), top(line.y[at])];
          at === piece[0] ? path.moveTo(x, y) : path.lineTo(x, y);
          if (piece.length > 1 && (line.x.length > 20 || this.lines.length > 5)) continue;
          dots.moveTo(x, y);
          dots.arc(x, y, 2.2 * pixel, 0, 2 * Math.PI);
        }
      }
      [ctx.globalAlpha, ctx.lineWidth] = [alpha, width * pixel];
      ctx.stroke(path);
      ctx.fill(dots);
    };
    ctx.save();
    ctx.beginPath();
    ctx.rect(bbox.left - 4 * pixel, 0, bbox.width + 8 * pixel, bbox.top + bbox.height + 3 * pixel);
    ctx.clip();
    Object.assign(ctx, { lineJoin: "bevel", textAlign: "center", textBaseline: "middle", font: `bold ${13 * pixel}px sans-serif` });
    const isCrowded = this.lines.length > 10;
    for (const line of this.lines.toSorted((a, b) => (a.key === highlighted) - (b.key === highlighted))) {
      const alpha = highlighted === line.key || highlighted === null || this.board.hidden.has(highlighted) ? 1 : 0.15;
      ctx.strokeStyle = ctx.fillStyle = this.board.colour(line.colour);
      ctx.globalAlpha = alpha * 0.14;
      for (const piece of line.low?.length ? pieces(line) : []) {
        ctx.beginPath();
        for (const at of piece) ctx.lineTo(left(line.x[at]), top(line.high[at]));
        // A range that reaches 0 goes to the bottom of a logarithmic axis.
        for (const at of piece.reverse()) ctx.lineTo(left(line.x[at]), Number.isFinite(top(line.low[at])) ? top(line.low[at]) : bbox.top + bbox.height);
        ctx.fill();
      }
      if (line.smooth) stroke(line, alpha * (isCrowded ? 0.08 : 0.22), 1);
      stroke(line.smooth ?? line, alpha, isCrowded && highlighted !== line.key ? 1 : 1.6);
      const marks = [...(line.partial ?? []), ...line.y.keys().filter((at) => typeof line.y[at] === "string")];
      for (const x of new Set(marks.map((at) => Math.round(left(line.x[at]) / (8 * pixel))))) ctx.fillText("×", x * 8 * pixel, 5 * pixel);
    }
    ctx.restore();
  }

  /** Returns the nearest point of each line that covers `x`. */
  nearest(x) {
    const slack = (this.range[1] - this.range[0]) / 50;
    return this.lines.flatMap((line) => {
      const at = Plot.closest(line.x, x);
      const [first, last] = Plot.extremes(line.x);
      const isInGap = line.breaks?.includes(line.x[at] < x ? at : at - 1);
      if (!(Math.abs(line.x[at] - x) <= slack) && (isInGap || !(x > first && x < last))) return [];
      const smooth = line.smooth?.y[Plot.closest(line.smooth.x, line.x[at])];
      return [{ line, at, x: line.x[at], value: line.y[at], smooth, height: this.height(smooth ?? line.y[at]) }];
    });
  }

  static closest(all, x) {
    return all.reduce((best, it, at) => (Math.abs(it - x) < Math.abs(all[best] - x) ? at : best), 0);
  }

  /** Moves the cursor in all charts to the point nearest to a position in this chart. */
  point(x, height) {
    const distance = (it) => (Number.isFinite(it.height) ? Math.abs(it.height - height) : 2);
    const [found] = this.nearest(x).sort((a, b) => distance(a) - distance(b));
    this.board.moveCursor({ plot: this, x: found?.x ?? x, key: found?.line.key, label: found?.line.label });
  }

  /** Returns the point under the cursor, if there is one. */
  showCursor(cursor) {
    const share = (x) => (x - this.range[0]) / (this.range[1] - this.range[0]);
    const isHere = cursor?.plot.axis === this.axis && share(cursor.x) >= 0 && share(cursor.x) <= 1;
    const points = isHere ? this.nearest(cursor.x).sort((a, b) => b.height - a.height || 0) : [];
    const same = points.filter(({ line }) => line.key === cursor.key);
    const found = same.find(({ line }) => line.label === cursor.label) ?? same[0] ?? (this.lines.length === 1 ? points[0] : undefined);
    this.rule.hidden = !isHere;
    this.dot.hidden = !(found?.height >= 0 && found.height <= 1 && share(found.x) >= 0 && share(found.x) <= 1);
    this.tooltip.hidden = !found || cursor.plot !== this;
    if (isHere) this.rule.style.left = `${100 * share(cursor.x)}%`;
    if (!this.dot.hidden) Object.assign(this.dot.style, { left: `${100 * share(found.x)}%`, bottom: `${100 * found.height}%`, color: this.board.colour(found.line.colour) });
    if (this.tooltip.hidden) return found;
    const first = Math.max(0, Math.min(points.indexOf(found) - Plot.TOOLTIP_LINES / 2, points.length - Plot.TOOLTIP_LINES));
    const row = (point) => {
      const { line, at, x, value, smooth } = point;
      const more = [
        typeof smooth === "number" && `smoothed ${shownValue(smooth)}`,
        line.runs?.length && `${shownValue(line.low[at])} to ${shownValue(line.high[at])}, n = ${line.runs[at]}`,
        this.placeOf(x) !== this.placeOf(found.x) && `at ${this.placeOf(x)}`,
      ];
      return make("div", point === found && "current", make("span", `swatch ${line.colour}`), make("span", "name", line.label), " ", make("b", "", shownValue(value)), " ", make("span", "muted", more.filter(Boolean).join(", ")));
    };
    const rest = points.length - Plot.TOOLTIP_LINES;
    this.tooltip.replaceChildren(make("p", "", this.placeOf(found.x), rest > 0 ? ` · ${rest} more lines` : "", " "), ...points.slice(first, first + Plot.TOOLTIP_LINES).map(row));
    const [box, width] = [this.frame.over.getBoundingClientRect(), this.tooltip.offsetWidth];
    const place = box.left + box.width * share(cursor.x);
    const wanted = place + 24 + width < document.documentElement.clientWidth ? place + 14 : Math.max(4, place - 14 - width);
    this.tooltip.style.left = `${wanted - box.left}px`;
    return found;
  }

  select() {
    const { left, width } = this.frame.select;
    this.frame.setSelect({ left: 0, width: 0 }, false);
    if (width > 0) this.zoom(this.frame.posToVal(left, "x"), this.frame.posToVal(left + width, "x"));
  }

  zoom(first, last) {
    this.board.set("zoom", `${this.axis}:${Math.floor(first)}:${Math.max(Math.ceil(last), Math.floor(first) + 1)}`);
  }

  press(event) {
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    const [first, last] = this.range;
    const cursor = this.board.cursor?.plot === this ? this.board.cursor : null;
    const at = Math.max(0, this.lines.findIndex((line) => line.key === cursor?.key && line.label === cursor.label));
    const turn = cursor ? ({ ArrowDown: 1, ArrowUp: -1 }[event.key] ?? 0) : 0;
    const line = this.lines.at((at + turn) % this.lines.length);
    const places = line?.x.filter((x) => x >= first && x <= last) ?? [];
    const [now, stride] = [cursor ? Plot.closest(places, cursor.x) : places.length, event.shiftKey ? 1 : Math.ceil(places.length / 50)];
    const next = turn ? now : { ArrowLeft: now - stride, ArrowRight: now + stride, Home: 0, End: places.length }[event.key];
    const [middle, span] = [cursor?.x ?? (first + last) / 2, last - first];
    if (next !== undefined && places.length) {
      this.board.moveCursor({ plot: this, x: places[Math.max(0, Math.min(next, places.length - 1))], key: line.key, label: line.label });
      this.board.say(`${this.placeOf(this.board.cursor.x)}: ${this.tooltip.querySelector(".current")?.textContent ?? ""}`);
    } else if (event.key === "+") this.zoom(Math.max(first, middle - span / 4), Math.min(last, middle + span / 4));
    else if (event.key === "Escape" || event.key === "-") this.board.set("zoom", "");
    else return;
    event.preventDefault();
  }

  destroy() {
    this.frame.destroy();
    this.element.onkeydown = this.element.onblur = null;
  }
}
