// Reads and sets the active span of OpenTelemetry, if the program has registered it. Nothing here
// imports it.

// Where @opentelemetry/api registers itself, and where a context has its span.
const API = Symbol.for("opentelemetry.js.api.1");
const SPAN = Symbol.for("OpenTelemetry Context Key SPAN");

interface SpanContext {
    traceId: string;
    spanId: string;
    traceFlags: number;
    isRemote?: boolean;
}
interface Span {
    spanContext(): SpanContext;
}
interface Context {
    getValue(key: symbol): Span | undefined;
    setValue(key: symbol, span: Span): Context;
}
interface ContextManager {
    active(): Context;
    with?<T>(context: Context, work: () => T): T;
}

/** A span of another process. It has all methods of the API's `Span`, and records nothing. */
class RemoteSpan implements Span {
    constructor(private readonly context: SpanContext) {}

    spanContext(): SpanContext {
        return this.context;
    }

    isRecording(): boolean {
        return false;
    }

    setAttribute(): this {
        return this;
    }

    setAttributes(): this {
        return this;
    }

    addEvent(): this {
        return this;
    }

    addLink(): this {
        return this;
    }

    addLinks(): this {
        return this;
    }

    setStatus(): this {
        return this;
    }

    updateName(): this {
        return this;
    }

    recordException(): void {}

    end(): void {}
}

function contextManager(): ContextManager | undefined {
    return (globalThis as { [API]?: { context?: ContextManager } })[API]?.context;
}

/** OpenTelemetry says "no span" with an id of zeros. */
function isSet(id: string): boolean {
    return /[^0]/.test(id);
}

/** That of the active span, if there is one. */
export function activeTraceparent(): string | undefined {
    const span = contextManager()?.active().getValue(SPAN)?.spanContext();
    if (!span || !isSet(span.traceId)) return undefined;
    return `00-${span.traceId}-${span.spanId}-${span.traceFlags.toString(16).padStart(2, "0")}`;
}

/** Runs `work` with this parent for its spans. It keeps the rest of the context, such as baggage. */
export function withParent<T>(traceparent: string, work: () => T): T {
    const manager = contextManager();
    if (!manager?.with) return work();

    const [, traceId = "", spanId = "", flags = ""] = traceparent.split("-");
    if (!isSet(traceId) || !isSet(spanId)) return work();

    // The program's own span can record, and has a tracestate, so a copy would be worse.
    const context = manager.active();
    const own = context.getValue(SPAN)?.spanContext();
    if (own?.traceId === traceId && own.spanId === spanId) return work();

    const traceFlags = Number.parseInt(flags, 16);
    const span = new RemoteSpan({ traceId, spanId, traceFlags, isRemote: true });
    return manager.with(context.setValue(SPAN, span), work);
}
