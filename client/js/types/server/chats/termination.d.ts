/** Return the state of the shutdown. It begins at SIGTERM, if the process handles that instead of exiting at once. */
export declare function watchTermination(): {
    hasBegun: boolean;
    listeners: Set<() => void>;
};
