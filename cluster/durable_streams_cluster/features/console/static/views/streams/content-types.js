/** The classes of content that the protocol treats differently. */

/**
 * Classify a stream's content type.
 * @param {string} contentType
 * @returns {"json" | "text" | "binary"}
 */
export function classifyContent(contentType) {
  const mediaType = contentType.split(";")[0].trim().toLowerCase();
  if (mediaType === "application/json") return "json";
  return mediaType.startsWith("text/") ? "text" : "binary";
}
