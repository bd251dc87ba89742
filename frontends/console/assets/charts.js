// Fills each `.charts` from its `data-source`. If the response has `names`, only the visible charts are requested, by name.
// Control state is kept in the page URL. `frontends/console/src/charts` documents the response.
"use strict";

(() => {
  const REFRESH_MS = 2000;
  /** Maximum number of charts per request. */
  const ASKED_MAX = 12;
  const KEYS_MAX = 8;
  const NOTES_MAX = 3;
  const colourOf = (at) => `c${at % 10} shade${Math.floor(at / 10) % 5}`;

  /** Replaces an element's children only if they changed, to preserve any text selection. */
  function fill(element, ...children) {
    const fresh = element.cloneNode();
    fresh.append(...children);
    if (!fresh.isEqualNode(element)) element.replaceChildren(...fresh.childNodes);
  }

  /** One chart with its caption. */
  class Card {
    constructor(board, title) {
      Object.assign(this, { board, title, value: make("span", "chart-value"), notes: make("div", "chart-notes") });
      this.area = Object.assign(make("div", "chart-area"), { tabIndex: 0, role: "img", ariaLabel: title });
      this.element = make("figure", "chart", make("figcaption", "", Object.assign(make("h3", "", title), { title }), this.value), this.area, this.notes);
      this.element.dataset.metric = title;
    }

    /** The zoom range to request if the server has more points for it; otherwise empty. */
    get detail() {
      const { zoom } = this.board;
      return this.isThinned && zoom?.axis === this.chart.axis && zoom.axis !== "elapsed" ? zoom.text : "";
    }

    get isStale() {
      const { asked, board } = this;
      return asked?.round !== board.round || asked.zoom !== this.detail || (board.wantsMeans && this.isThinned && !asked.means);
    }

    take(chart, asked) {
      const { colours } = this.board;
      const lines = chart.lines.map((line, at) => ({ key: line.label, ...line, colour: colours.get(line.key) ?? colourOf(at) }));
      Object.assign(this, { chart: { ...chart, lines }, asked });
      if (!asked.zoom) {
        this.isThinned = chart.thinned;
        this.isSingle = lines.length > 0 && lines.every((line) => line.x.length === 1 && (line.runs?.length || line.count === 1));
        this.element.dataset.points = lines.reduce((sum, line) => sum + (line.count ?? line.y.filter((y) => y !== null).length), 0);
      }
      this.show();
    }

    show() {
      const { chart, board } = this;
      if (this.plot && (!this.isVisible || this.isSingle || this.plot.axis !== chart.axis)) this.plot = this.plot.destroy();
      if (!chart || !this.isVisible) return;
      const lines = chart.lines.filter((line) => !board.hidden.has(line.key));
      const notes = [...(chart.notes ?? [])];
      this.element.classList.toggle("single", this.isSingle);
      this.area.role = this.isSingle ? "group" : "img";
      if (this.isSingle) fill(this.area, ...this.values(lines));
      else {
        if (!this.plot) this.area.replaceChildren();
        this.plot ??= new Plot(this.area, board, chart.axis);
        if (this.plot.update(chart.lines)) notes.push("Values of 0 or less have no place on a logarithmic axis");
        if (!lines.some((line) => line.y.some((y) => y !== null))) notes.push("No points to show");
        if (lines.some((line) => line.breaks?.length)) notes.push("Points may be missing where a line breaks off");
      }
      const hasKeys = !board.colours.size && lines.length > 1 && !this.isSingle;
      const keys = hasKeys ? lines.slice(0, KEYS_MAX).map((line) => make("span", "", make("span", `swatch ${line.colour}`), line.label)) : [];
      if (hasKeys && lines.length > KEYS_MAX) keys.push(`and ${lines.length - KEYS_MAX} more`);
      fill(this.notes, ...keys, ...notes.map((note) => make("p", "", note)));
      const figures = ({ label, y }) => {
        const [low, high] = Plot.extremes(y).map((end) => (Number.isFinite(end) ? shownValue(end) : "none"));
        return `${label} last ${shownValue(y.findLast((it) => it !== null))}, minimum ${low}, maximum ${high}`.trim();
      };
      const rest = lines.length > KEYS_MAX ? `; and ${lines.length - KEYS_MAX} more lines` : "";
      this.area.ariaLabel = this.isSingle ? this.title : `${this.title}: ${lines.slice(0, KEYS_MAX).map(figures).join("; ")}${rest}`;
      this.showCursor();
    }

    /** Shows a single-point metric as a number, or as one bar per run. */
    values(lines) {
      if (lines.length === 1 && !lines[0].label) return [make("strong", "", shownValue(lines[0].y[0]))];
      const [low, high] = Plot.extremes([0, ...lines.map((line) => line.y[0] / 4)]);
      const share = (value) => (100 * (value / 4 - low)) / (high - low || 1);
      const sorted = lines.length > KEYS_MAX ? lines.toSorted((a, b) => (Number(b.y[0]) || 0) - (Number(a.y[0]) || 0)) : lines;
      return sorted.map(({ label, colour, y: [value], low: lows, high: highs }) => {
        const bar = make("span", colour);
        if (typeof value === "number") Object.assign(bar.style, { marginLeft: `${share(Math.min(value, 0))}%`, width: `${Math.abs(share(value) - share(0))}%` });
        const range = lows?.length ? [make("small", "muted", ` ${shownValue(lows[0])} to ${shownValue(highs[0])}`)] : [];
        return make("div", "chart-bar", Object.assign(make("span", "name", label), { title: label }), make("span", "track", bar), make("span", "", shownValue(value), ...range));
      });
    }

    /** Shows the value under the cursor in the caption, falling back to the last value. */
    showCursor() {
      const found = this.plot?.showCursor(this.board.cursor);
      const [line, other] = this.chart?.lines ?? [];
      const hasLast = line && !other && !this.isSingle && !this.asked.zoom;
      if (found) fill(this.value, other ? make("span", `swatch ${found.line.colour}`) : "", shownValue(found.value));
      else fill(this.value, hasLast ? shownValue(line.y.at(-1)) : "");
    }
  }

  /** All charts of one source. */
  class Board {
    cards = new Map();
    colours = new Map();
    computed = new Map();
    cursor = null;
    highlighted = null;
    /** Refresh counter. A card requested during an earlier refresh is stale. */
    round = 0;

    constructor(element) {
      this.source = new URL(element.dataset.source, location);
      this.isLive = "live" in element.dataset;
      this.problem = Object.assign(make("p", "notice warning"), { role: "status", hidden: true });
      this.legend = Object.assign(make("div", "legend"), { role: "group", ariaLabel: "Lines to show", hidden: true });
      this.speech = Object.assign(make("span", "unseen"), { role: "status" });
      [this.notes, this.grid, this.hint, this.probe] = [make("div", "chart-gaps"), make("div", "chart-grid"), make("span", "muted"), make("span", "unseen")];
      this.more = this.button("", () => this.set("charts", this.listsAll ? "" : "all"));
      this.unzoom = this.button("Reset the zoom", () => this.set("zoom", ""));
      element.append(this.problem, this.notes, this.legend, this.grid, make("div", "row chart-foot", this.more, this.unzoom, this.hint), this.speech, this.probe);
      this.watcher = new IntersectionObserver((changes) => {
        for (const { target, isIntersecting } of changes) Object.assign(this.cards.get(target.dataset.metric), { isVisible: isIntersecting }).show();
        this.load();
      }, { rootMargin: "200px" });
      new ResizeObserver(() => this.width !== (this.width = element.clientWidth) && this.redraw()).observe(element);
      document.addEventListener("theme", () => (this.computed.clear(), this.redraw()));
      document.addEventListener("refresh", () => this.paint());
      this.controls = element.parentElement.querySelector(".chart-controls");
      this.controls?.addEventListener("input", ({ target }) => {
        if (target.matches("[data-reloads]")) return;
        if (target.name === "x") this.round += 1;
        this.set(target.name, target.type === "checkbox" ? (target.checked ? "1" : "") : target.type === "range" && target.value === "0" ? "" : target.value);
      });
      this.fields = new URLSearchParams(location.search);
      this.read();
      this.load();
    }

    button(text, onclick) {
      return Object.assign(make("button", "", text), { type: "button", onclick });
    }

    read() {
      const { fields } = this;
      const [axis, first, last] = (fields.get("zoom") ?? "").split(":");
      this.zoom = last - first > 0 && last - first < Infinity ? { axis, range: [Number(first), Number(last)], text: fields.get("zoom") } : null;
      this.smoothing = Math.min(Math.max(Number(fields.get("smooth")) || 0, 0), 0.99);
      this.wantsMeans = this.smoothing > 0 && !this.source.searchParams.has("group");
      [this.isLogarithmic, this.listsAll, this.hidden] = [fields.has("log"), fields.has("charts"), new Set(fields.getAll("hide"))];
      if (this.controls) this.controls.querySelector(".amount").textContent = this.smoothing.toFixed(2);
      this.list();
    }

    /** Sets a control. The URL is updated after a delay, because browsers rate-limit URL changes. */
    set(name, values) {
      this.fields.delete(name);
      for (const value of [values].flat()) if (value) this.fields.append(name, value);
      clearTimeout(this.saving);
      const save = () => history.replaceState(null, "", Object.assign(new URL(location), { search: this.fields }));
      if (name === "smooth") this.saving = setTimeout(save, 200);
      else save();
      this.read();
      this.redraw();
      this.load();
    }

    redraw() {
      cancelAnimationFrame(this.drawing);
      this.drawing = requestAnimationFrame(() => this.cards.forEach((card) => card.show()));
    }

    /** Shows the cards that match the filter, and updates the legend. */
    list() {
      const words = (this.fields.get("metric") ?? "").toLowerCase().split(/\s+/);
      const found = [...this.cards.values()].filter(({ title }) => words.every((word) => title.toLowerCase().includes(word)));
      // Show only the first charts until the user asks for all, so that the rest of the page is easy to reach.
      const first = this.colours.size ? 12 : 6;
      const listed = new Set(this.listsAll ? found : found.slice(0, first));
      this.cards.forEach((card) => (card.element.hidden = !listed.has(card)));
      [this.more.hidden, this.unzoom.hidden] = [found.length <= first, !this.zoom];
      fill(this.more, this.listsAll ? "Show fewer charts" : `Show all ${found.length.toLocaleString("en-US")} charts`);
      const usage = "Drag to zoom, double-click to reset. Keys in a chart: arrows, + and Esc.";
      const none = this.cards.size ? "No metric has such a name." : this.isLive ? "No points yet. They appear here as they arrive." : "No metric has points.";
      fill(this.hint, this.answered === undefined ? "Loading…" : found.length ? usage : none);
      for (const entry of this.legend.children) if (entry.value) entry.ariaPressed = !this.hidden.has(entry.value);
    }

    /** Resolves a `charts.css` class to a colour that a canvas can use. */
    colour(name) {
      if (!this.computed.has(name)) this.computed.set(name, getComputedStyle(Object.assign(this.probe, { className: `unseen ${name}` })).color);
      return this.computed.get(name);
    }

    moveCursor(cursor) {
      this.cursor = cursor;
      this.cards.forEach((card) => card.plot && card.showCursor());
    }

    say(text) {
      this.speech.textContent = text;
    }

    /** Reloads stale charts, one request at a time. */
    async load() {
      if (this.isLoading) return;
      const stale = this.hasNames ? [...this.cards.values()].filter((card) => card.isVisible && card.isStale) : [];
      if (!stale.length && this.answered === this.round) return;
      const asked = { round: this.round, zoom: stale[0]?.detail ?? "", means: this.wantsMeans };
      const url = new URL(this.source);
      for (const card of stale.filter((it) => it.detail === asked.zoom).slice(0, ASKED_MAX)) url.searchParams.append("metric", card.title);
      for (const [name, value] of [["zoom", asked.zoom], ["means", asked.means], ["x", this.fields.get("x")]]) if (value) url.searchParams.set(name, value);
      const began = performance.now();
      this.isLoading = true;
      clearTimeout(this.timer);
      try {
        const answer = await fetch(url, { signal: AbortSignal.timeout(120000) });
        const isPlain = answer.headers.get("content-type")?.startsWith("text/plain");
        if (!answer.ok) throw new Error(isPlain ? await answer.text() : answer.status === 401 ? "you are not signed in" : `status ${answer.status}`);
        this.take(await answer.json(), asked);
        this.problem.hidden = true;
      } catch (error) {
        this.problem.textContent = `The charts are not up to date: ${why(error)}`;
        this.problem.hidden = false;
      }
      this.isLoading = false;
      const refresh = () => (document.hidden ? (this.timer = setTimeout(refresh, 500)) : ((this.round += 1), this.load()));
      if (this.isLive || !this.problem.hidden) this.timer = setTimeout(refresh, Math.min(Math.max(REFRESH_MS, 4 * (performance.now() - began)), 30000));
      if (this.problem.hidden) this.load();
    }

    take({ names, series = [], charts, notes, live = this.isLive }, asked) {
      Object.assign(this, { hasNames: Boolean(names), isLive: live, answered: asked.round });
      this.addSeries(series);
      // Append new metrics, so that existing charts do not move.
      for (const title of names ?? charts.map((chart) => chart.title)) {
        if (this.cards.has(title)) continue;
        const card = new Card(this, title);
        this.cards.set(title, card);
        this.grid.append(card.element);
        this.watcher.observe(card.element);
      }
      for (const chart of charts) this.cards.get(chart.title).take(chart, asked);
      if (String(notes) !== this.noted) {
        const all = notes.map((note) => make("p", "", note));
        const shown = notes.length > NOTES_MAX ? [make("details", "", make("summary", "", `${notes.length} notes about missing points`), ...all)] : all;
        this.notes.replaceChildren(...(notes.length ? [make("div", "notice warning", ...shown)] : []));
        this.noted = String(notes);
      }
      this.list();
    }

    /** A run or group keeps the colour it was first assigned. */
    addSeries(series) {
      const highlight = (key) => () => ((this.highlighted = key), this.cards.forEach((card) => card.plot?.frame.redraw(false)));
      if (series.length > 5 && !this.colours.size) {
        const all = [["Show all", () => []], ["Hide all", () => [...this.colours.keys()]]];
        this.legend.append(...all.map(([text, keys]) => Object.assign(this.button(text, () => this.set("hide", keys())), { className: "all" })));
      }
      for (const { key, label } of series) {
        let entry = [...this.legend.children].find((it) => it.value === key);
        if (!entry) {
          this.colours.set(key, colourOf(this.colours.size));
          entry = this.legend.appendChild(this.button("", () => this.set("hide", [...this.hidden.symmetricDifference(new Set([key]))])));
          Object.assign(entry, { value: key, onpointerenter: highlight(key), onfocus: highlight(key), onpointerleave: highlight(null), onblur: highlight(null) });
        }
        fill(entry, make("span", `swatch ${this.colours.get(key)}`), make("span", "name", label));
      }
      this.legend.hidden = !this.colours.size;
      this.paint();
    }

    /** The server colours runs by position, which shifts as other runs start or stop matching. A single run has no legend. */
    paint() {
      if (this.answered === undefined) return;
      const marks = document.querySelectorAll(".swatch[data-run]");
      for (const mark of marks) mark.setAttribute("class", `swatch ${marks.length === 1 ? colourOf(0) : (this.colours.get(mark.dataset.run) ?? "")}`);
    }
  }

  for (const element of document.querySelectorAll(".charts[data-source]")) new Board(element);

  // Handles controls that need a new page from the server. The attribute can name the anchor to return to.
  document.addEventListener("change", ({ target }) => {
    if (!target.matches("select[data-reloads]")) return;
    const url = Object.assign(new URL(location), { hash: target.dataset.reloads });
    if (target.value) url.searchParams.set(target.name, target.value);
    else url.searchParams.delete(target.name);
    location.assign(url);
  });
})();
