-- wrk -s old_chats.lua URL -- CHATS INTERVAL FORM SEED
-- Read random chats of network_volume_history.py from their start. FORM is "packed" or "unpacked". The number of an
-- unpacked chat is a multiple of INTERVAL.
dofile(debug.getinfo(1, "S").source:match("^@?(.*/)") .. "report.lua")
local chats, interval, is_packed

function init(args)
  chats = tonumber(args[1])
  interval = tonumber(args[2])
  is_packed = args[3] == "packed"
  math.randomseed(tonumber(args[4]))
end

function request()
  local number = interval * math.random(0, chats / interval - 1)
  if is_packed then
    number = number + math.random(1, interval - 1)
  end
  return wrk.format("GET", string.format("/v1/stream/tenants/%d/chats/%d?offset=-1", number % 9973, number))
end
