// The progress bar, the chart of the last hour, and the timeline. They are SVG in percent, because
// the Content Security Policy forbids the `style` attribute.

import { html, svg } from "./dom.js";
import { clock, count, duration, number, taskState } from "./format.js";
import { taskHref } from "./route.js";
import { badge, prose, quiet } from "./widgets.js";
import { STATES, openOf, totalOf } from "./work.js";

const MINUTE_MS = 60_000;
const MAX_WORKERS = 16;
const MAX_LANES = 8;
const LANE = 16;

const percent = (share) => `${(100 * share).toFixed(3)}%`;

export function progressBar(queue) {
    const total = totalOf(queue);
    // One failure among thousands has to be visible.
    const widths = STATES.map((state) => queue[state] && Math.max(queue[state] / total, 0.006));
    const whole = widths.reduce((a, b) => a + b) || 1;
    let x = 0;
    const parts = STATES.map((state, i) => {
        const [start, width] = [x, widths[i] / whole];
        x += width;
        return svg("rect", {
            class: state,
            x: percent(start),
            width: percent(width),
            height: "100%",
        });
    });
    const values = { "aria-valuenow": total - openOf(queue), "aria-valuemax": total };
    return html(
        "div",
        { class: "bar", role: "progressbar", "aria-label": queue.name, ...values },
        svg("svg", { "aria-hidden": "true" }, parts),
    );
}

export const meter = (share) =>
    html(
        "div",
        { class: "bar thin" },
        svg(
            "svg",
            { "aria-hidden": "true" },
            svg("rect", {
                class: share < 0.8 ? "held" : "failed",
                width: percent(share),
                height: "100%",
            }),
        ),
    );

// Adds the intervals up to `length` bars of `ms`, of which the last one contains the present.
function barsOf({ now_ms, interval_ms, done, failed }, ms, length) {
    const first = Math.floor(now_ms / ms) - length + 1;
    const bars = Array.from({ length }, (_, i) => ({ at: (first + i) * ms, done: 0, failed: 0 }));
    done.forEach((_, i) => {
        const bar = bars[Math.floor((now_ms - (done.length - 1 - i) * interval_ms) / ms) - first];
        if (bar) [bar.done, bar.failed] = [bar.done + done[i], bar.failed + failed[i]];
    });
    return bars;
}

function barChart(bars, kind, period) {
    const top = Math.max(1, ...bars.map((bar) => bar.done + bar.failed));
    const column = ({ at, done, failed }, i) => {
        const place = { x: percent((i + 0.12) / bars.length), width: percent(0.76 / bars.length) };
        const [low, high] = [done, failed].map((n) => n && Math.max(0.02, (0.98 * n) / top));
        const part = (state, from, height) =>
            svg("rect", {
                ...place,
                class: state,
                y: percent(1 - from - height),
                height: percent(height),
            });
        return svg(
            "g",
            {},
            svg("title", {}, `${clock(at)}: ${number(done)} done, ${number(failed)} failed`),
            part("track", 0, 1),
            part("done", 0, low),
            part("failed", low, high),
        );
    };
    const [done, failed] = ["done", "failed"].map((it) => bars.reduce((n, bar) => n + bar[it], 0));
    const label = `${count(done, "attempt")} done and ${number(failed)} failed in ${period}`;
    return {
        top,
        done,
        failed,
        chart: svg("svg", { class: kind, role: "img", "aria-label": label }, bars.map(column)),
    };
}

const axis = (...labels) =>
    html(
        "div",
        { class: "axis" },
        labels.map((label) => quiet(label)),
    );

export const sparkline = (activity) =>
    barChart(barsOf(activity, activity.interval_ms, 30), "chart small", "the last five minutes")
        .chart;

export function hourChart(activity) {
    const { top, done, failed, chart } = barChart(
        barsOf(activity, MINUTE_MS, 60),
        "chart",
        "the last hour",
    );
    return html(
        "div",
        { class: "content" },
        html(
            "p",
            { class: "legend" },
            badge("done", `${number(done)} done`),
            badge("failed", count(failed, "failed attempt")),
            done + failed > 0 && quiet(`up to ${number(top)} a minute`),
        ),
        chart,
        axis("60 min ago", "30 min ago", "now"),
    );
}

// Attempts that overlap get lanes of their own.
function inLanes(attempts) {
    const ends = [];
    const placed = attempts
        .sort((a, b) => a.from - b.from)
        .map((attempt) => {
            const free = ends.findIndex((end) => end <= attempt.from);
            const lane = free >= 0 ? free : Math.min(ends.length, MAX_LANES - 1);
            ends[lane] = attempt.to;
            return { ...attempt, lane };
        });
    return { placed, lanes: ends.length };
}

export function timeline(queue, { now_ms, age, attempts }) {
    if (attempts.length === 0) return prose("No attempt in the last hour.", "empty");
    const all = attempts.map((it) => ({
        ...it,
        state: it.end === "done" && queue.rejected.has(it.task) ? "failed" : (it.end ?? "held"),
        from: it.started_ms,
        to: it.end ? it.started_ms + it.duration_ms : now_ms + age,
    }));
    const [start, end] = [
        Math.min(...all.map((it) => it.from)),
        Math.max(...all.map((it) => it.to)),
    ];
    const span = Math.max(1, end - start);
    const bar = ({ task, number: attempt, state, from, to, lane }) =>
        svg(
            "rect",
            {
                class: state,
                rx: 3,
                y: lane * LANE + 1,
                height: LANE - 2,
                x: percent((from - start) / span),
                width: percent(Math.max(0.003, (to - from) / span)),
                onclick: () => (location.hash = taskHref(queue, task)),
            },
            svg(
                "title",
                {},
                `${task}, attempt ${attempt}: ${taskState(state)}, ${duration(to - from)}`,
            ),
        );
    const workers = [...new Set(all.map((it) => it.worker))].sort();
    const row = (worker) => {
        const { placed, lanes } = inLanes(all.filter((it) => it.worker === worker));
        const label = `${count(placed.length, "attempt")} of ${worker}`;
        return [
            html("span", {}, worker),
            svg("svg", { height: lanes * LANE, role: "img", "aria-label": label }, placed.map(bar)),
        ];
    };
    return html(
        "div",
        { class: "content timeline" },
        workers.slice(0, MAX_WORKERS).map(row),
        workers.length > MAX_WORKERS
            ? quiet(`${workers.length - MAX_WORKERS} more`)
            : html("span", {}),
        axis(clock(start), clock(start + span / 2), clock(end)),
    );
}
