// The log viewer. It holds a window of the log as a list of parts, each with a start and an end cursor.
"use strict";

(() => {
  const POLL_MS = 1000;
  const LINES_MAX = 6000;
  const PART_LINES = 300;
  const MATCHES_STEP = 200;

  function start(frame) {
    const view = frame.querySelector(".log-lines");
    const status = frame.querySelector(".log-status");
    const query = new URLSearchParams(location.search);
    const place = { line: query.get("line"), time: query.get("time") };
    ["line", "time", "part", "since"].forEach((name) => query.delete(name));
    // Aborts pending requests when the user jumps elsewhere.
    let requests = new AbortController();
    let isBusy = false;
    let hasNewer = false;
    let isLive = true;
    let pollAt = 0;
    let mistake = "";

    async function read(fields, cursor, signal) {
      const all = new URLSearchParams([...query, ...Object.entries(fields).filter(([, value]) => value)]);
      const page = await fetchPage(`${frame.dataset.source}/lines?${all}`, { method: "POST", body: cursor ?? "", signal });
      return page.querySelector(".part");
    }

    const below = () => view.scrollHeight - view.scrollTop - view.clientHeight;
    const isSelected = (node) => !getSelection().isCollapsed && getSelection().containsNode(node, true);
    const isFollowing = () => !hasNewer && below() < 4 && !isSelected(view);
    const isFull = () => view.querySelectorAll(".line").length > LINES_MAX;

    function tell(text) {
      let state = "End of the log";
      if (!view.querySelector(".line")) state = isLive ? "Nothing was printed yet" : "Nothing was printed";
      else if (isLive && isFollowing()) state = "Following";
      else if (hasNewer || below() >= 4) state = isLive ? "Paused; press End to follow" : "More lines below";
      text ||= `${mistake}${state}. Times are in UTC.`;
      if (status.textContent !== text) status.textContent = text;
    }

    // Changes content above the viewport without shifting the visible lines.
    function above(change) {
      const [height, top] = [view.scrollHeight, view.scrollTop];
      change();
      view.scrollTop = top + view.scrollHeight - height;
    }

    function reached(part) {
      hasNewer = "newer" in part.dataset;
      isLive = "live" in part.dataset;
    }

    function append(part) {
      const follows = isFollowing();
      const last = view.lastElementChild;
      // The lines that could not be read have been requested again.
      view.querySelectorAll(".unread").forEach((line) => line.remove());
      if (last.childElementCount + part.childElementCount > PART_LINES) {
        view.append(part);
      } else {
        last.append(...part.children);
        last.dataset.to = part.dataset.to;
      }
      for (let first; (first = view.firstElementChild), isFull() && !isSelected(first); ) {
        if (!follows && first.offsetHeight > view.scrollTop) break;
        above(() => first.remove());
      }
      if (follows && isLive) view.scrollTop = view.scrollHeight;
      reached(part);
    }

    function prepend(part) {
      if (part.childElementCount) above(() => view.prepend(part));
      else delete view.firstElementChild.dataset.older;
      while (isFull() && !isSelected(view.lastElementChild)) {
        view.lastElementChild.remove();
        hasNewer = true;
      }
    }

    function show(part, isAtEnd) {
      view.replaceChildren(part);
      reached(part);
      const target = part.querySelector(".target");
      if (target) view.scrollTop = target.offsetTop - view.clientHeight / 3;
      else view.scrollTop = isAtEnd ? view.scrollHeight : 0;
    }

    // Loads lines near the viewport. Sends one request at a time, and none while the page is hidden.
    async function tick() {
      const [first, last] = [view.firstElementChild, view.lastElementChild];
      if (isBusy || document.hidden || !first) return;
      const began = performance.now();
      const near = 1.5 * view.clientHeight;
      const wantsOlder = view.scrollTop < near && "older" in first.dataset;
      const wantsNewer = below() < near && (hasNewer || (isLive && began >= pollAt));
      if (!wantsOlder && !wantsNewer) return tell();
      const { signal } = requests;
      isBusy = true;
      try {
        if (wantsOlder) {
          prepend(await read({ part: "older" }, first.dataset.from, signal));
        } else {
          const part = await read({ part: "newer" }, last.dataset.to, signal);
          // The program logs faster than paging can keep up. Scrolling up loads the skipped lines.
          const end = isLive && "newer" in part.dataset && isFollowing() && (await read({ part: "end" }, "", signal));
          if (end && isFollowing()) show(end, true);
          else append(part);
          pollAt = performance.now() + Math.max(POLL_MS, 3 * (performance.now() - began));
        }
        tell();
      } catch (error) {
        if (signal.aborted) return;
        tell(`The log is not up to date: ${why(error)}`);
        await new Promise((resolve) => setTimeout(resolve, 3 * POLL_MS));
      }
      if (!signal.aborted) isBusy = false;
    }

    async function jump(fields) {
      requests.abort();
      const { signal } = (requests = new AbortController());
      isBusy = true;
      try {
        show(await read(fields, "", signal), fields.part !== "newer");
        pollAt = performance.now() + POLL_MS;
        tell();
      } catch (error) {
        if (signal.aborted) return;
        if (fields.part) {
          tell(`The log cannot be read: ${why(error)}`);
          setTimeout(() => signal.aborted || jump(fields), 3 * POLL_MS);
          return;
        }
        mistake = `${why(error)}. `;
        return jump({ part: "end" });
      }
      isBusy = false;
    }

    function remember(line) {
      const address = new URL(location.href);
      ["line", "time"].forEach((name) => address.searchParams.delete(name));
      if (line) address.searchParams.set("line", line);
      history.replaceState(null, "", address);
      mistake = "";
    }

    function mark(line) {
      line.closest(".terminal").querySelector(".target")?.classList.remove("target");
      line.classList.add("target");
      remember(line.dataset.line);
    }

    function open(match) {
      mark(match);
      jump({ line: match.dataset.line });
    }

    const panel = frame.querySelector(".log-search");
    const [matches, found, more] = [".log-matches", "[role=status]", "[data-more]"].map((it) => panel.querySelector(it));
    let opensFirst = !place.line;

    async function search() {
      const count = () => matches.querySelectorAll(".line:not(.gap)").length;
      const wanted = count() + MATCHES_STEP;
      const [one, many] = query.get("errors") ? ["line looks like an error", "lines look like errors"] : ["line matches", "lines match"];
      panel.hidden = false;
      more.hidden = true;
      try {
        let part = matches.lastElementChild;
        do {
          found.textContent = `Searching the whole log… ${count() || ""}`;
          part = await read({ part: "matches", since: part?.dataset.time }, part?.dataset.to);
          matches.querySelectorAll(".unread").forEach((line) => line.remove());
          matches.append(part);
          const first = part.querySelector(".line:not(.gap)");
          if (first && opensFirst) open(first);
          opensFirst &&= !first;
        } while ("newer" in part.dataset && count() < wanted);
        more.hidden = !("newer" in part.dataset);
        found.textContent = `${more.hidden ? "" : "At least "}${count() || "No"} ${count() > 1 ? many : one}.`;
      } catch (error) {
        found.textContent = `The search has failed: ${why(error)}`;
      }
    }

    // Do not jump to the first match once the user has started reading.
    for (const type of ["wheel", "pointerdown", "keydown"]) view.addEventListener(type, () => (opensFirst = false), { passive: true });
    view.addEventListener("scroll", tick, { passive: true });
    frame.addEventListener("click", (event) => {
      const { target } = event;
      const line = target.closest(".line");
      if (event.ctrlKey || event.metaKey || event.shiftKey) return;
      if (line && matches.contains(line) && !isSelected(line)) open(line);
      else if (line && target.closest("a")) mark(line);
      if (line) event.preventDefault();
      if (target === more) search();
      if (target.dataset.jump) {
        remember();
        jump({ part: target.dataset.jump });
      }
    });
    frame.previousElementSibling.addEventListener("change", ({ target }) => {
      if (target.matches("select")) target.form.requestSubmit(query.get("errors") ? target.form.errors : null);
    });
    jump(place.line || place.time ? place : { part: "end" });
    if (query.get("q") || query.get("errors")) search();
    setInterval(tick, 200);
  }

  // A waiting run has no viewer until a later page update adds it.
  let started;
  function look() {
    const frame = document.querySelector(".log-frame");
    if (frame && frame !== started) start((started = frame));
  }
  document.addEventListener("refresh", look);
  look();
})();
