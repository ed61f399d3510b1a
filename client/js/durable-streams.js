// The connection of a page: multiplexed live reads, listings, token renewal and failover.

export { connect } from "./connection/connect.js";
export { ReadError } from "./connection/errors.js";
export { getJob } from "./connection/job.js";

/** @typedef {import("./connection/connect.js").Connection} Connection */
/** @typedef {import("./connection/connect.js").ConnectionState} ConnectionState */
/** @typedef {import("./connection/connect.js").Options} Options */
/** @typedef {import("./connection/job.js").FollowJobOptions} FollowJobOptions */
/** @typedef {import("./connection/job.js").JobInfo} JobInfo */
/** @typedef {import("./connection/job.js").JobMarker} JobMarker */
/** @typedef {import("./connection/job.js").JobState} JobState */
/** @typedef {import("./connection/job-log.js").LogCursor} LogCursor */
/** @typedef {import("./connection/job-log.js").LogOptions} LogOptions */
/** @typedef {import("./connection/job-log.js").LogPage} LogPage */
/** @typedef {import("./connection/job-log.js").LogUpdate} LogUpdate */
/** @typedef {import("./connection/listing.js").FollowNewestOptions} FollowNewestOptions */
/** @typedef {import("./connection/listing.js").ListedStream} ListedStream */
/** @typedef {import("./connection/listing.js").Listing} Listing */
/** @typedef {import("./connection/listing.js").ListOptions} ListOptions */
/** @typedef {import("./connection/prefix.js").FollowOptions} FollowOptions */
/** @typedef {import("./connection/prefix.js").PrefixEvent} PrefixEvent */
/** @typedef {import("./connection/stream.js").FollowStreamOptions} FollowStreamOptions */
/** @typedef {import("./connection/stream.js").StreamEvent} StreamEvent */
