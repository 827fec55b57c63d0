-- Workers of a queue for wrk; prints one JSON line. Each answer with records is followed by a request that acknowledges them.
-- Settings come from the environment:  TOKEN   QUEUE (path of the queue)   RECEIVE (query of a receive)
local headers = { ["Authorization"] = "Bearer " .. (os.getenv("TOKEN") or "dev"), ["Content-Type"] = "application/json" }
local queue = os.getenv("QUEUE")
local target = queue .. "/receive?" .. (os.getenv("RECEIVE") or "")
local receive, held = nil, {}
acked, empty = 0, 0  -- global, so that `done` can read them

function init()
  receive = wrk.format("POST", target, headers, "")
end

-- The head of a request is made once for each length of its body, and receipts are found without patterns: otherwise this
-- program would need more of the processor than the node.
local heads = {}

local function with_head(path, body)
  local head = heads[#body]
  if head == nil then
    head = string.sub(wrk.format("POST", path, headers, body), 1, -#body - 1)
    heads[#body] = head
  end
  return head .. body
end

function request()
  local receipts = table.remove(held)
  if receipts == nil then return receive end
  return with_head(queue .. "/ack", '{"receipts":[' .. receipts .. "]}")
end

local name, quoted = '"receipt":', 34  -- a receipt has 32 characters

function response(status, _, body)
  if status ~= 200 then return end
  local _, last = string.find(body, '"acked":', 1, true)
  if last then
    acked = acked + tonumber(string.match(body, "^%d+", last + 1))
    return
  end
  local found, count = {}, 0
  _, last = string.find(body, name, 1, true)
  while last do
    count = count + 1
    found[count] = string.sub(body, last + 1, last + quoted)
    _, last = string.find(body, name, last + quoted, true)
  end
  if count == 0 then empty = empty + 1 else held[#held + 1] = table.concat(found, ",") end
end

local threads = {}
function setup(thread) threads[#threads + 1] = thread end

function done(summary, latency)
  local seconds, records, nothing = summary.duration / 1e6, 0, 0
  for _, thread in ipairs(threads) do
    records, nothing = records + thread:get("acked"), nothing + thread:get("empty")
  end
  local e = summary.errors
  io.write(string.format(
    '{"requests_per_s":%.0f,"records_per_s":%.0f,"p50_ms":%.3f,"p99_ms":%.3f,"max_ms":%.1f,"mb_per_s":%.1f,"failed":%d,"requests":%d}\n',
    summary.requests / seconds, records / seconds, latency:percentile(50) / 1000, latency:percentile(99) / 1000,
    latency.max / 1000, summary.bytes / seconds / 1e6, e.connect + e.status + e.read + e.write + e.timeout + nothing,
    summary.requests))
end
