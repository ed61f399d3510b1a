-- wrk -s read.lua URL -- TARGET
-- Read one request target repeatedly.
dofile(debug.getinfo(1, "S").source:match("^@?(.*/)") .. "report.lua")
local read

function init(args)
  read = wrk.format("GET", args[1])
end

function request()
  return read
end
