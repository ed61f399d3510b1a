-- wrk -s append.lua URL -- PREFIX STREAMS
-- Append 100 bytes per request, round-robin across the streams.
dofile(debug.getinfo(1, "S").source:match("^@?(.*/)") .. "report.lua")
local requests, index = {}, 0

function init(args)
  local headers = { ["content-type"] = "text/plain" }
  for stream = 0, tonumber(args[2]) - 1 do
    requests[#requests + 1] = wrk.format("POST", args[1] .. stream, headers, string.rep("x", 100))
  end
end

function request()
  index = index % #requests + 1
  return requests[index]
end
