-- wrk -s overload.lua URL -- PATH DEPTH
-- Append 100 bytes per request, with DEPTH pipelined requests on each connection.
dofile(debug.getinfo(1, "S").source:match("^@?(.*/)") .. "report.lua")
local appends

function init(args)
  local append = wrk.format("POST", args[1], { ["content-type"] = "text/plain" }, string.rep("x", 100))
  appends = string.rep(append, tonumber(args[2]))
end

function request()
  return appends
end
