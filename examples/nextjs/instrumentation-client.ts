// Next.js runs this file once in the browser, before a page becomes interactive.
import { ignoreDoubleClicks } from "examples-shared"

ignoreDoubleClicks()
