export { connect } from "./connection/connect.js";
export { ReadError } from "./connection/errors.js";
export type Connection = import("./connection/connect.js").Connection;
export type ConnectionState = import("./connection/connect.js").ConnectionState;
export type Options = import("./connection/connect.js").Options;
export type FollowJobOptions = import("./connection/job.js").FollowJobOptions;
export type JobState = import("./connection/job.js").JobState;
export type FollowNewestOptions = import("./connection/listing.js").FollowNewestOptions;
export type ListedStream = import("./connection/listing.js").ListedStream;
export type Listing = import("./connection/listing.js").Listing;
export type ListOptions = import("./connection/listing.js").ListOptions;
export type FollowOptions = import("./connection/prefix.js").FollowOptions;
export type PrefixEvent = import("./connection/prefix.js").PrefixEvent;
export type FollowStreamOptions = import("./connection/stream.js").FollowStreamOptions;
export type StreamEvent = import("./connection/stream.js").StreamEvent;
/** @typedef {import("./connection/connect.js").Connection} Connection */
/** @typedef {import("./connection/connect.js").ConnectionState} ConnectionState */
/** @typedef {import("./connection/connect.js").Options} Options */
/** @typedef {import("./connection/job.js").FollowJobOptions} FollowJobOptions */
/** @typedef {import("./connection/job.js").JobState} JobState */
/** @typedef {import("./connection/listing.js").FollowNewestOptions} FollowNewestOptions */
/** @typedef {import("./connection/listing.js").ListedStream} ListedStream */
/** @typedef {import("./connection/listing.js").Listing} Listing */
/** @typedef {import("./connection/listing.js").ListOptions} ListOptions */
/** @typedef {import("./connection/prefix.js").FollowOptions} FollowOptions */
/** @typedef {import("./connection/prefix.js").PrefixEvent} PrefixEvent */
/** @typedef {import("./connection/stream.js").FollowStreamOptions} FollowStreamOptions */
/** @typedef {import("./connection/stream.js").StreamEvent} StreamEvent */
