// Prints the tokens and the tenant prefixes for the given inputs, with null for an input that is rejected.
import { mint, tenantPrefix } from "durable-streams-cluster/server";

const { key, nowMs, grants, tenants } = JSON.parse(process.argv[2]);
Date.now = () => nowMs;
const tokens = await Promise.all(grants.map((grant) => mint(key, grant).catch(() => null)));
console.log(JSON.stringify({ tokens, prefixes: tenants.map(tenantPrefix) }));
