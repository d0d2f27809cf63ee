// The streams of the strict device: which work waits for which, and when it is complete.
//
// Operations compute at once, so the order of streams is checked with vector clocks. Two uses of
// the same bytes are a race if one of them writes and no wait orders them. A race raises an error,
// however much time has passed between the two.
//
// The host can use pinned memory without calling the device, so copies treat it specially:
// - A download fills its target with 0xFF (NaN, or -1), and a thread writes the values later.
// - A download of a single value is a flag. It leaves its target as it is until it arrives, and
//   from then on the host counts as having waited for it.
// - The source of an upload must stay the same until the host has waited for the upload.

#pragma once

#include <pthread.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstring>
#include <list>
#include <map>
#include <mutex>
#include <set>
#include <stdexcept>
#include <string>
#include <thread>
#include <utility>
#include <vector>

namespace strict {

using StreamId = size_t;
constexpr StreamId COMPUTE = 0;

// Work that nobody waits for seems complete this much later than it is. A longer time exposes more
// early reads of pinned memory, and makes every exchange slower.
constexpr double LATENCY_S = 0.002;

inline thread_local StreamId current_stream = COMPUTE;

inline double now_s() {
  return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

inline void sleep_s(double seconds) {
  std::this_thread::sleep_for(std::chrono::duration<double>(seconds));
}

inline double setting(const char* name, double otherwise) {
  const char* text = std::getenv(name);
  return text ? std::stod(text) : otherwise;
}

// `Counts` in strict_device.py has the same fields in the same order, and explains them.
struct Counts {
  int64_t bytes_to_device, bytes_to_host, drains, side_waits, operations, allocated, peak;
};

// A position in a stream, with all the work that comes before it.
struct Point {
  std::vector<int64_t> ticks;  // the number of operations of each stream
  double complete_s = 0;

  int64_t tick(StreamId stream) const { return stream < ticks.size() ? ticks[stream] : 0; }

  bool includes(const Point& other) const {
    for (StreamId each = 0; each < other.ticks.size(); each++) {
      if (tick(each) < other.ticks[each]) return false;
    }
    return true;
  }

  void include(const Point& other) {
    ticks.resize(std::max(ticks.size(), other.ticks.size()));
    for (StreamId each = 0; each < ticks.size(); each++) {
      ticks[each] = std::max(ticks[each], other.tick(each));
    }
    complete_s = std::max(complete_s, other.complete_s);
  }
};

struct Bytes {
  char* begin;
  char* end;

  size_t size() const { return end - begin; }
  bool overlaps(Bytes other) const { return begin < other.end && other.begin < end; }
  size_t checksum() const { return std::hash<std::string_view>()({begin, size()}); }
};

// An operation's use of a part of a block.
struct Use {
  size_t begin, end;
  bool writes;
  StreamId stream;
  int64_t tick;
  const char* operation;
  bool was_freed = false;  // it belongs to a tensor that had the block earlier

  bool is_before(const Point& point) const { return tick <= point.tick(stream); }
};

// An allocation on the device or in pinned memory.
struct Block {
  size_t size;
  bool is_pinned;
  StreamId owner;
  std::set<StreamId> recorded;  // by `record_stream`
  std::vector<Use> uses;        // that the host has not waited for
};

struct Upload {
  Bytes source;
  size_t checksum;
  Point point;
};

struct Download {
  Bytes target;
  std::string values;
  bool is_flag;
  Point point;
};

// The state of the device. Any thread may call the public methods.
class Streams {
 public:
  const double bytes_per_s = setting("STRICT_BYTES_PER_S", 12e9);
  const int64_t total_bytes = setting("STRICT_MEMORY_BYTES", 16LL << 30);

  Streams();

  // memory

  // Registers an allocation. Returns false if the device has no room for it.
  bool add_block(char* address, size_t size, bool is_pinned) {
    Lock lock(mutex_);
    Block block{size, is_pinned, current_stream};
    if (!is_pinned) {
      const int64_t allocated = counts_.allocated + size;
      if (total_bytes && allocated > fraction_ * total_bytes) return false;
      counts_.allocated = allocated;
      counts_.peak = std::max(counts_.peak, allocated);
      inherit_uses(block);
    }
    blocks_[address] = std::move(block);
    return true;
  }

  void remove_block(char* address) {
    Lock lock(mutex_);
    Block block = std::move(blocks_.extract(address).mapped());
    if (block.is_pinned) {  // torch would keep it until its copies are complete
      const Bytes bytes{address, address + block.size};
      check_uploads([&](const Upload& each) { return each.source.overlaps(bytes); });
      downloads_.remove_if([&](const Download& each) { return each.target.overlaps(bytes); });
      return;
    }
    counts_.allocated -= block.size;
    std::erase_if(block.uses, [&](const Use& use) { return block.recorded.contains(use.stream); });
    if (!is_safe_to_reuse(block)) freed_.push_back(std::move(block));
  }

  bool is_pinned(const void* address) {
    Lock lock(mutex_);
    const auto found = find_block(static_cast<const char*>(address));
    return found != blocks_.end() && found->second.is_pinned;
  }

  void record_stream(const void* address, StreamId stream) {
    Lock lock(mutex_);
    const auto found = find_block(static_cast<const char*>(address));
    if (found != blocks_.end()) found->second.recorded.insert(stream);
  }

  // Work on the current stream: `launch`, then `use` for each tensor, then `finish`.

  void launch() {
    Lock lock(mutex_);
    raise_fault();
    counts_.operations++;
    advance();
  }

  void use(Bytes bytes, bool writes, const char* operation) {
    Lock lock(mutex_);
    const auto found = find_block(bytes.begin);
    if (found == blocks_.end() || !bytes.size()) return;
    const Point& point = ends_[current_stream];
    const size_t begin = bytes.begin - found->first;
    const size_t end = begin + bytes.size();
    const Use next{begin, end, writes, current_stream, point.tick(current_stream), operation};
    auto& uses = found->second.uses;
    for (const Use& old : uses) {
      const bool conflicts = (writes || old.writes) && begin < old.end && old.begin < end;
      if (conflicts && !old.is_before(point)) throw std::runtime_error(describe_race(old, next));
    }
    // An old use is forgotten if every race with it would also be a race with the new one.
    std::erase_if(uses, [&](const Use& old) {
      const bool is_covered = begin <= old.begin && old.end <= end && (writes || !old.writes);
      return old.is_before(host_) || (is_covered && old.is_before(point));
    });
    uses.push_back(next);
  }

  void finish() {
    Lock lock(mutex_);
    occupy(0);
  }

  void finish_copy(size_t size, bool to_host) {
    Lock lock(mutex_);
    int64_t& count = to_host ? counts_.bytes_to_host : counts_.bytes_to_device;
    count += size;
    occupy(size / bytes_per_s);
  }

  void lag(double seconds) {
    Lock lock(mutex_);
    advance();
    occupy(seconds);
  }

  // copies that do not block

  // Prepares `source` for being read now, and notes what it contains.
  void start_upload(Bytes source) {
    Lock lock(mutex_);
    deliver([&](const Download& each) { return each.target.overlaps(source); });
    uploads_.push_back({source, source.checksum(), ends_[current_stream]});
  }

  void start_download(Bytes target, std::string values, bool is_flag) {
    Lock lock(mutex_);
    check_uploads([&](const Upload& each) { return each.source.overlaps(target); });
    if (!is_flag) std::memset(target.begin, 0xFF, target.size());
    downloads_.push_back({target, std::move(values), is_flag, ends_[current_stream]});
    if (!std::exchange(is_delivering_, true)) std::thread([this] { deliver_in_time(); }).detach();
  }

  // waits

  StreamId add_stream() {
    Lock lock(mutex_);
    ends_.emplace_back();
    waited_s_.push_back(0);
    return ends_.size() - 1;
  }

  Point end_of(StreamId stream) {
    Lock lock(mutex_);
    return ends_.at(stream);
  }

  void make_wait(StreamId stream, const Point& point) {
    Lock lock(mutex_);
    Point& end = ends_.at(stream);
    waited_s_[stream] += std::max(0.0, point.complete_s - std::max(end.complete_s, now_s()));
    end.include(point);
  }

  bool query(const Point& point) {
    Lock lock(mutex_);
    if (is_due(point)) observe(point);
    raise_fault();
    return host_.includes(point);
  }

  // Blocks the host until `point`. A wait for the compute stream itself always counts as a drain.
  void wait(const Point& point, bool is_compute_stream = false) {
    Lock lock(mutex_);
    const int64_t latest = ends_[COMPUTE].tick(COMPUTE);
    const bool needs_latest = point.tick(COMPUTE) == latest && host_.tick(COMPUTE) < latest;
    int64_t& count = is_compute_stream || needs_latest ? counts_.drains : counts_.side_waits;
    count++;
    lock.unlock();
    sleep_s(point.complete_s - now_s());
    lock.lock();
    observe(point);
    raise_fault();
  }

  void wait_for_stream(StreamId stream) { wait(end_of(stream), stream == COMPUTE); }

  void wait_for_all() {
    Lock lock(mutex_);
    Point all;
    for (const Point& end : ends_) all.include(end);
    lock.unlock();
    wait(all, true);
  }

  // figures and settings

  Counts counts() {
    Lock lock(mutex_);
    return counts_;
  }

  void reset_counts(bool only_peak) {
    Lock lock(mutex_);
    if (!only_peak) counts_ = {.allocated = counts_.allocated};
    counts_.peak = counts_.allocated;
  }

  double waited_s(StreamId stream) {
    Lock lock(mutex_);
    return waited_s_.at(stream);
  }

  void set_fraction(double fraction) {
    Lock lock(mutex_);
    fraction_ = fraction;
  }

 private:
  using Lock = std::unique_lock<std::mutex>;

  std::map<const char*, Block>::iterator find_block(const char* address) {
    auto found = blocks_.upper_bound(address);
    if (found == blocks_.begin()) return blocks_.end();
    --found;
    return address < found->first + found->second.size ? found : blocks_.end();
  }

  bool is_safe_to_reuse(const Block& block) const {
    return std::all_of(block.uses.begin(), block.uses.end(), [&](const Use& use) {
      return use.is_before(host_) || use.is_before(ends_[block.owner]);
    });
  }

  // CUDA's allocator gives freed memory to the next tensor of the same stream at once, although
  // other streams may still use it. Only `record_stream` prevents that.
  void inherit_uses(Block& block) {
    freed_.remove_if([&](const Block& each) { return is_safe_to_reuse(each); });
    for (auto each = freed_.begin(); each != freed_.end(); ++each) {
      if (each->owner != block.owner || each->size != block.size) continue;
      block.uses = std::move(each->uses);
      for (Use& use : block.uses) use.was_freed = true;
      freed_.erase(each);
      return;
    }
  }

  void advance() {
    Point& end = ends_[current_stream];
    end.include(host_);
    end.ticks.resize(ends_.size());
    end.ticks[current_stream]++;
  }

  void occupy(double duration_s) {
    double& complete_s = ends_[current_stream].complete_s;
    complete_s = std::max(complete_s, now_s()) + duration_s;
  }

  static bool is_due(const Point& point) { return now_s() >= point.complete_s + LATENCY_S; }

  // Lets the host know that all work up to `point` is complete.
  void observe(Point point) {
    host_.include(point);
    check_uploads([&](const Upload& each) { return point.includes(each.point); });
    deliver([&](const Download& each) { return point.includes(each.point); });
  }

  void check_uploads(auto is_chosen) {
    uploads_.remove_if([&](const Upload& each) {
      if (!is_chosen(each)) return false;
      has_fault_ |= each.source.checksum() != each.checksum;
      return true;
    });
  }

  void deliver(auto is_chosen) {
    downloads_.remove_if([&](const Download& each) {
      if (!is_chosen(each)) return false;
      std::atomic_thread_fence(std::memory_order_release);  // a flag comes after its values
      std::memcpy(each.target.begin, each.values.data(), each.target.size());
      return true;
    });
  }

  // Runs in a thread of its own, as long as there are downloads.
  void deliver_in_time() {
    while (true) {
      sleep_s(LATENCY_S / 4);
      Lock lock(mutex_);
      Point flagged;
      for (const Download& each : downloads_) {
        if (each.is_flag && is_due(each.point)) flagged.include(each.point);
      }
      observe(flagged);
      const double due_s = now_s() - LATENCY_S;
      deliver([&](const Download& each) { return !each.is_flag && each.point.complete_s < due_s; });
      is_delivering_ = !downloads_.empty();
      if (!is_delivering_) return;
    }
  }

  // A changed upload may be found in any thread, so the next call of the device reports it.
  void raise_fault() {
    if (!std::exchange(has_fault_, false)) return;
    throw std::runtime_error(
        "missing wait: the host changed pinned memory before it had waited for the upload from it");
  }

  static std::string describe(const Use& use) {
    const std::string stream =
        use.stream == COMPUTE ? "the compute stream" : "stream " + std::to_string(use.stream);
    return use.operation + (" on " + stream) + (use.writes ? " writes" : " reads");
  }

  static std::string describe_race(const Use& old, const Use& next) {
    const char* remedy = old.was_freed ? "; its tensor was freed without record_stream" : "";
    return "missing wait: " + describe(next) + " memory that " + describe(old) + remedy;
  }

  std::mutex mutex_;
  std::vector<Point> ends_ = std::vector<Point>(1);  // of each stream's queue
  std::vector<double> waited_s_ = {0.0};
  Point host_;  // what the host knows to be complete
  std::map<const char*, Block> blocks_;
  std::list<Block> freed_;  // while another stream may still have used them
  std::list<Upload> uploads_;
  std::list<Download> downloads_;
  bool is_delivering_ = false;
  bool has_fault_ = false;
  double fraction_ = 1;
  Counts counts_{};
};

// It is never destroyed, because tensors and the delivering thread may outlive static objects.
inline Streams& streams = *new Streams;

inline Streams::Streams() {
  // A forked process, such as a worker of a data loader, must not inherit a locked mutex.
  const auto unlock = [] { streams.mutex_.unlock(); };
  pthread_atfork([] { streams.mutex_.lock(); }, unlock, unlock);
}

}  // namespace strict
