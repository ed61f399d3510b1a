"""The tables of the named limits and of the memory ceiling."""

from durable_streams_cluster.common.named_limits import Limit, LimitGroup
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.memory_plan import MemoryPlan, plan_memory, to_mib
from durable_streams_cluster.config.node import Config
from tools.docs.reference.markdown import code, join, table


def blocks() -> dict[str, str]:
    """Return the generated blocks of ``limits.md``."""
    return {"limits": join(map(_describe_group, LimitGroup)), "memory": _describe_memory()}


def _describe_group(group: LimitGroup) -> str:
    rows = [[code(limit.label), limit.description, limit.capacity] for limit in Limit if limit.group is group]
    return f"### {group.value}\n\n{table(['Name', 'Counts', 'Capacity'], rows)}"


def _describe_memory() -> str:
    node = Config.load({}, {}, "")
    gateway = GatewayConfig.load({}, {}, 'target = "node:4438"')
    plans = [plan_memory(node), plan_memory(gateway)]
    names = dict.fromkeys(name for plan in plans for name in plan.shares)
    rows = [[name, *(_format_share(plan, name) for plan in plans)] for name in names]
    rows.append(["**Ceiling**", *(f"**{to_mib(plan.ceiling_bytes):,}**" for plan in plans)])
    return table(["Component", "Node (MiB)", "Gateway (MiB)"], rows)


def _format_share(plan: MemoryPlan, name: str) -> str:
    return str(to_mib(plan.shares[name])) if name in plan.shares else ""
