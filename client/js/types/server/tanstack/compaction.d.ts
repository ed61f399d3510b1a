import type { Event } from "./events.js";
/**
 * Return whether an event is transient, or can be replaced by a later one.
 * @param {Event} event
 */
export declare function isDiscardable(event: Event): boolean;
/** The events of a chat, without those that are transient or that a snapshot of the same response has replaced. */
export declare class RetainedEvents {
    #private;
    discardedBytes: number;
    toArray(): Event[];
    /** @param {Event} event */
    add(event: Event): void;
    /** @param {Event} event */
    discard(event: Event): void;
}
