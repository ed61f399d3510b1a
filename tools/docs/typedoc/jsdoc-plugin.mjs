// A TypeDoc plugin that keeps the parts of JSDoc comments that TypeDoc would omit.

import { Comment, Converter, TypeScript } from "typedoc";

export function load(app) {
  app.converter.on(Converter.EVENT_RESOLVE, (context, reflection) => {
    restoreTypedefSummary(context, reflection);
    restoreErrorTypes(reflection);
    // Each typedef would otherwise get an empty table of type parameters.
    if (reflection.typeParameters?.length === 0) reflection.typeParameters = undefined;
  });
}

/** Use the text before `@typedef` as the description. TypeDoc reads only the text after it. */
function restoreTypedefSummary(context, reflection) {
  if (reflection.comment?.summary.length) return;
  const tag = context.getSymbolFromReflection(reflection)?.declarations?.find(TypeScript.isJSDocTypedefTag);
  const text = TypeScript.getTextOfJSDocComment(tag?.parent.comment);
  if (text) reflection.comment = new Comment([{ kind: "text", text }]);
}

/** Start the text of each `@throws` with the name of the error's class. */
function restoreErrorTypes(reflection) {
  for (const tag of reflection.comment?.getTags("@throws") ?? []) {
    const name = tag.typeAnnotation?.match(/(\w+)\}$/)?.[1];
    if (name) tag.content.unshift({ kind: "code", text: `\`${name}\`` }, { kind: "text", text: ": " });
    tag.typeAnnotation = undefined;
  }
}
